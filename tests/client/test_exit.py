"""A program may end without closing its client."""

import platform
import subprocess
import sys

import pytest

pytestmark = [pytest.mark.integration, pytest.mark.skipif(platform.libc_ver()[0] != "glibc", reason="needs glibc")]

PROGRAM = """
import atexit, ctypes, sys

libc = ctypes.CDLL(None)
libc["__cxa_atexit"](libc.sleep, ctypes.c_void_p(2), None)  # the process outlives its interpreter, as on a busy host
{before}
import octopii

client = octopii.BlockingClient(sys.argv[1])
client.kv.put("colour", "green")
"""

BEFORE = {
    "plain": "",
    "gevent": "import gevent.monkey; gevent.monkey.patch_all()",
    "late call": "atexit.register(lambda: print(client.kv.get('colour').value.decode(), end=''))",
    "late client": "atexit.register(lambda: octopii.BlockingClient(sys.argv[1]).kv.put('colour', 'red'))",
}


@pytest.mark.parametrize("case", BEFORE)
def test_an_event_loop_that_is_still_running_does_not_crash_the_exit(octopii_cluster, case):
    """It must not call into an interpreter that is gone, and it still serves the last `atexit` function."""
    address = octopii_cluster(nodes=1, election_timeout=1.0).addresses[1]
    command = [sys.executable, "-c", PROGRAM.format(before=BEFORE[case]), address]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stdout) == (0, "green" if case == "late call" else ""), ran.stderr
    assert "Traceback" not in ran.stderr


LOADED_AT_EXIT = """
import atexit, ctypes, sys, {modules}

libc = ctypes.CDLL(None)
libc["__cxa_atexit"](libc.sleep, ctypes.c_void_p(2), None)
atexit.register(lambda: octopii.BlockingClient(sys.argv[1]).kv.put("colour", "red"))
"""


@pytest.mark.skipif((3, 12) <= sys.version_info < (3, 12, 3), reason="this Python starts no thread at exit")
@pytest.mark.parametrize("modules", ["octopii", "octopii, threading", "octopii, concurrent.futures.thread"])
def test_a_client_that_is_loaded_at_exit_may_stay_open(octopii_cluster, modules):
    """Python does not call the `atexit` functions that its modules register so late."""
    address = octopii_cluster(nodes=1, election_timeout=1.0).addresses[1]
    command = [sys.executable, "-c", LOADED_AT_EXIT.format(modules=modules), address]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")


def test_the_sql_client_can_be_imported_at_exit():
    """It loads the modules of a node too."""
    program = "import atexit, logging, octopii; atexit.register(__import__, 'octopii.sql')"
    ran = subprocess.run([sys.executable, "-c", program], capture_output=True, text=True, timeout=60, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")
