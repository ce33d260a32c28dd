"""Programs that do not close their clients leave no open sessions, and exit without delay."""

import asyncio
import socket
import sys
from pathlib import Path
from types import SimpleNamespace

import pytest

from octopii.client import open_sessions
from octopii.client.open_sessions import EXIT_SECONDS, SessionToClose
from octopii.net import blocking
from tests.node.cluster import TIMEOUT, running
from tests.support.waiting import until

ASYNC = """
import asyncio, sys
from octopii import Client

async def main():
    clients = [Client(sys.argv[1]) for _ in range(3)]
    for client in clients:
        await client.propose("SET a 1")
    print("sessions", clients[0]._driver.protocol.session_id)

asyncio.run(main())
"""

BLOCKING = """
import sys
from octopii import BlockingClient

client = BlockingClient(sys.argv[1])
client.propose("SET a 1")
print("sessions", client._driver.protocol.session_id)
"""

FORK = """
import os, sys
from octopii import BlockingClient

client = BlockingClient(sys.argv[1])
client.propose("SET a 1")
before = client._driver.protocol.session_id
child = os.fork()
if not child:
    sys.exit(0)
os.waitpid(child, 0)
client.propose("SET a 2")
assert client._driver.protocol.session_id == before, "the child has ended its parent's session"
print("sessions", before)
"""

# A busy host may need more than the usual limit for a handshake and a sync. The limit has a test of its own.
PATIENCE = f"import octopii.client.open_sessions; octopii.client.open_sessions.EXIT_SECONDS = {TIMEOUT / 2}\n"


@pytest.mark.slow
@pytest.mark.parametrize("program", [ASYNC, BLOCKING, FORK], ids=["async", "blocking", "fork"])
def test_a_program_that_closes_no_client_leaves_no_session(tmp_path: Path, program: str) -> None:
    """Sessions are closed when the interpreter exits."""

    async def play() -> None:
        async with running(tmp_path, 1) as cluster:
            [node] = cluster.nodes.values()
            before = node.status["sessions"]
            command = [sys.executable, "-c", PATIENCE + program, cluster.addresses[1]]
            process = await asyncio.create_subprocess_exec(*command, stdout=asyncio.subprocess.PIPE)
            output, _ = await asyncio.wait_for(process.communicate(), TIMEOUT)
            assert output.startswith(b"sessions ")
            assert process.returncode == 0
            await until(lambda: node.status["sessions"] == before, "the sessions have ended")

    asyncio.run(play())


def test_a_frozen_node_does_not_hold_up_the_end(monkeypatch: pytest.MonkeyPatch) -> None:
    """If nodes do not respond, their sessions are left to expire. All waits together take `EXIT_SECONDS`."""
    waits: list[float] = []

    class SilentSocket(socket.socket):
        def recv(self, _size: int) -> bytes:
            assert self.gettimeout() is not None, "it would wait forever"
            waits.append(self.gettimeout())
            raise TimeoutError

    clock = SimpleNamespace(monotonic=lambda: sum(waits), sleep=waits.append)
    monkeypatch.setattr(open_sessions, "time", clock)
    monkeypatch.setattr(open_sessions, "_OPEN", {})
    monkeypatch.setattr(blocking, "time", clock)
    monkeypatch.setattr(blocking, "socket", SimpleNamespace(**vars(socket) | {"socket": SilentSocket}))
    with socket.create_server(("127.0.0.1", 0)) as first, socket.create_server(("127.0.0.1", 0)) as second:
        for session, frozen in enumerate([first, first, first, second], 1):
            address = f"127.0.0.1:{frozen.getsockname()[1]}"
            open_sessions.register(SessionToClose(None, cluster_id=bytes([session]), node=address, session=session))
        open_sessions.close_all()
    assert sum(waits) == EXIT_SECONDS
