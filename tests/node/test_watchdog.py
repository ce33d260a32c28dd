"""A node that was blocked logs it, and names the cause."""

import logging
import threading
import time
from itertools import count
from pathlib import Path

import pytest

from octopii import BlockingNode, Config
from octopii.machines import KvStateMachine
from octopii.node import watchdog
from octopii.node.watchdog import ThreadTimes, Watchdog
from octopii.replica.core import node_logger
from octopii.replica.core.node_logger import NodeLogger
from tests.node.cluster import TIMEOUT
from tests.support.linux import require_linux

HELD_SECONDS = 0.6


def _hold_interpreter(seconds: float) -> None:
    """Hold the interpreter in one C call for this long: sum more and more numbers until it takes long enough."""
    count, took = 1 << 20, 0.0
    while took < seconds:
        began = time.thread_time()
        sum(range(count))
        took = time.thread_time() - began
        count = int(count * min(64.0, max(1.5, 1.2 * seconds / max(took, 1e-6))))
    time.sleep(0.05)  # stay here while the node's thread looks


class Greedy(KvStateMachine):
    """A state machine with a command that holds the interpreter."""

    def apply(self, command: bytes) -> bytes:
        """Hold the interpreter on HOLD."""
        if command == b"HOLD":
            _hold_interpreter(HELD_SECONDS)
            return b"held"
        return super().apply(command)


class _Heard(logging.Handler):
    """Waits for a line of the log output."""

    def __init__(self, text: str) -> None:
        super().__init__()
        self.text = text
        self.lines: list[str] = []
        self.there = threading.Event()

    def emit(self, record: logging.LogRecord) -> None:
        """Record the line."""
        if self.text in record.getMessage():
            self.lines.append(record.getMessage())
            self.there.set()


@pytest.mark.slow
def test_what_holds_the_interpreter_is_named(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """The warning names the thread and line of a command that holds the interpreter for half an election timeout.

    It shows where that thread is when the node's thread runs again. On a busy host this may be later, so there are
    several such commands.
    """
    require_linux("clocks of threads")
    monkeypatch.setattr(node_logger, "INTERVAL_SECONDS", 0.0)  # other stalls, of a busy machine, hide none
    heard = _Heard("_hold_interpreter")
    logging.getLogger("octopii.node").addHandler(heard)
    config = Config(
        bind_addr="127.0.0.1:0",
        data_dir=str(tmp_path / "node"),
        is_initial_leader=True,
        election_timeout=0.3,
        heartbeat_interval=0.05,
    )
    try:
        with BlockingNode(config, Greedy()) as node:
            deadline = time.monotonic() + TIMEOUT
            while not heard.there.is_set() and time.monotonic() < deadline:
                assert node.propose(b"HOLD", timeout=TIMEOUT) == b"held"
    finally:
        logging.getLogger("octopii.node").removeHandler(heard)
    assert heard.lines, "named in time"
    assert "was blocked for" in heard.lines[0]
    assert "thread octopii-1-apply, in _hold_interpreter" in heard.lines[0]
    assert __file__ in heard.lines[0]


def test_it_tells_what_happened_meanwhile(caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch) -> None:
    """The warning distinguishes a stopped process, a busy node and an overloaded host by their CPU time and waiting
    time.
    """
    own = threading.get_native_id()
    looks = iter(
        [
            {own: ThreadTimes(1.0, 1.0)},
            {own: ThreadTimes(1.01, 1.01)},
            {own: ThreadTimes(3.0, 1.01)},
            {own: ThreadTimes(3.1, 2.5)},
        ]
    )
    monkeypatch.setattr(watchdog, "processor_times", lambda: next(looks))
    clock = count(step=node_logger.INTERVAL_SECONDS)  # so each warning is logged
    dog = Watchdog(NodeLogger(7, lambda: next(clock)), election_timeout=1.0)
    dog.on_tick(2.0)
    assert caplog.messages[-1].startswith("node 7: was blocked for 2.0 s: no thread of this process ran")
    dog.on_tick(2.0)
    assert caplog.messages[-1] == "node 7: was blocked for 2.0 s: its own thread ran for 2.0 s"
    dog.on_tick(2.0)
    assert caplog.messages[-1].endswith("its own thread ran for 0.1 s; waited 1.5 s for a processor")


def test_stalls_are_not_worth_a_line_each(caplog: pytest.LogCaptureFixture) -> None:
    """Short delays are not logged. Of several stalls in a minute, the first and the longest are."""
    now = 0.0
    logger = NodeLogger(7, lambda: now)
    dog = Watchdog(logger, election_timeout=1.0)
    dog.on_tick(0.49)
    assert caplog.messages == []
    assert dog.stalls == 0
    for late in (0.6, 0.7, 1.9, 0.8):
        dog.on_tick(late)
    assert len(caplog.messages) == 1
    now = node_logger.INTERVAL_SECONDS
    logger.tick()
    assert len(caplog.messages) == 2
    assert "was blocked for 1.9 s" in caplog.messages[1]
    assert caplog.messages[1].endswith("(the longest of 3 more in the last minute)")
    assert dog.stalls == 4
