"""A program may use its first client in an `atexit` function, where Python refuses executors, or even threads."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

REFUSES_THREADS = (3, 12) <= sys.version_info < (3, 12, 3)

PROGRAM = """
import asyncio, atexit, sys, threading
{before}

def blocking():
    import octopii
    with octopii.BlockingClient(sys.argv[1]) as client:
        client.kv.put("ended", "yes")

async def awaited():
    import octopii
    async with octopii.Client(sys.argv[1]) as client:
        await client.kv.put("ended", "yes")

atexit.register(lambda: {call})
"""

REFUSE_THREADS = """
def refuse(thread):
    raise RuntimeError("no thread")
threading.Thread.start = refuse
"""


def run(address: str, before: str, call: str) -> str:
    """Run the program, and return its error output."""
    command = [sys.executable, "-c", PROGRAM.format(before=before, call=call), address]
    return subprocess.run(command, capture_output=True, text=True, timeout=60, check=True).stderr


@pytest.mark.parametrize("before", ["", "import octopii", "from octopii import Client"])
@pytest.mark.parametrize("call", ["blocking()", "asyncio.run(awaited())"])
def test_a_first_call_at_exit_is_applied(octopii_cluster, before, call):
    """It does not matter what was imported before, nor that the host's name needs a lookup."""
    if REFUSES_THREADS and call == "blocking()":
        pytest.skip("this Python starts no thread at exit")
    cluster = octopii_cluster(nodes=1)
    assert run(cluster.addresses[1].replace("127.0.0.1", "localhost"), before, call) == ""
    assert cluster.client.kv.get("ended").value == b"yes"


def test_the_error_without_a_thread_names_the_remedy(octopii_cluster):
    """On other versions, the program imitates Python 3.12.0."""
    before = "" if REFUSES_THREADS else REFUSE_THREADS
    assert "make a call with this client before" in run(octopii_cluster(nodes=1).addresses[1], before, "blocking()")


def test_a_client_that_has_made_a_call_needs_no_new_thread_at_exit(octopii_cluster):
    """This is the remedy that the error names."""
    cluster = octopii_cluster(nodes=1)
    before = f"import octopii; client = octopii.BlockingClient(sys.argv[1]); client.node_status(){REFUSE_THREADS}"
    assert run(cluster.addresses[1], before, "(client.kv.put('ended', 'yes'), client.close())") == ""
    assert cluster.client.kv.get("ended").value == b"yes"
