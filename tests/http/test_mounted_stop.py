"""A watch does not keep the server of a mounted application from stopping."""

import contextlib
import json
import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from octopii.http.stop_signals import notice_stop
from tests.http.event_streams import Events
from tests.http.requests import TIMEOUT_SECONDS, wait_until_ready

PROGRAM = """
import contextlib, pathlib
import octopii.http
from starlette.applications import Starlette
from octopii import Config, OctopiiNode

node = OctopiiNode(Config(bind_addr="127.0.0.1:0", data_dir="data", is_initial_leader=True))

@contextlib.asynccontextmanager
async def lifespan(_app):
    async with node:
        yield
    pathlib.Path("stopped").touch()

app = Starlette(lifespan=lifespan)
octopii.http.mount(app, "/in", node, calls=True)
"""


@pytest.mark.integration
@pytest.mark.parametrize("number", [signal.SIGTERM, signal.SIGINT])
def test_uvicorn_stops_its_node_although_a_watch_is_open(tmp_path: Path, number: int) -> None:
    """The watch ends with a problem that asks its client to continue."""
    (tmp_path / "shop.py").write_text(PROGRAM)
    with socket.create_server(("127.0.0.1", 0)) as listener, contextlib.ExitStack() as at_end:
        url = f"http://127.0.0.1:{listener.getsockname()[1]}/in/"
        command = [sys.executable, "-m", "uvicorn", "shop:app", f"--fd={listener.fileno()}"]
        process = at_end.enter_context(subprocess.Popen(command, cwd=tmp_path, pass_fds=[listener.fileno()]))
        at_end.callback(process.kill)
        wait_until_ready(url)
        events = at_end.enter_context(contextlib.closing(Events(url, "a")))
        assert "id" in events.next()
        process.send_signal(number)
        process.wait(TIMEOUT_SECONDS)
        assert json.loads(events.next()["data"])["status"] == 503
    assert (tmp_path / "stopped").exists()


def test_the_handlers_of_the_program_keep_their_effect() -> None:
    """A handler runs once for each signal, however many watches there are. A signal without one gets none."""
    received = []
    former = {
        signal.SIGTERM: signal.signal(signal.SIGTERM, lambda number, _frame: received.append(number)),
        signal.SIGINT: signal.signal(signal.SIGINT, signal.SIG_IGN),
    }
    try:
        early = [notice_stop() for _ in range(2000)]
        assert (early[0](), signal.getsignal(signal.SIGINT)) == (False, signal.SIG_IGN)
        signal.raise_signal(signal.SIGTERM)
        assert (received, early[0](), early[-1]()) == ([signal.SIGTERM], True, True)
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)


def test_pythons_own_handler_of_ctrl_c_stays() -> None:
    """No server stops through it, and `asyncio.run` handles Ctrl-C only if it finds this very handler."""
    former = {signal.SIGTERM: signal.getsignal(signal.SIGTERM)}
    former[signal.SIGINT] = signal.signal(signal.SIGINT, signal.default_int_handler)
    try:
        notice_stop()
        assert signal.getsignal(signal.SIGINT) is signal.default_int_handler
    finally:
        for number, handler in former.items():
            signal.signal(number, handler)
