"""A replay outside a node runs the state machine on a thread of its own, as a node does."""

import contextlib
import signal
import sqlite3
import threading
from functools import cached_property

import pytest

from octopii import BlockingNode, StateMachine
from octopii.backup import history
from octopii.machines import KvStateMachine
from octopii.node.replay_thread import ReplayThread
from octopii.program import description
from tests.cli.processes import invoke, octopii, one_line
from tests.cli.shop import config_for
from tests.node.cluster import TIMEOUT
from tests.support.waiting import wait_until

pytestmark = pytest.mark.slow

ENDLESS = """
import contextlib, itertools, signal
from octopii import machines

class KvStateMachine(machines.KvStateMachine):
    def apply(self, command):
        directory = self.scratch_dir
        for number in itertools.count():
            with contextlib.suppress(BaseException):
                open(f"{directory}/{number % 5000}", "w").close()
                if number == 100:
                    signal.raise_signal(signal.SIGNAL)
"""


class UnclosedConnection(sqlite3.Connection):
    def __del__(self):
        """Give no warning. Only the connection's own thread could close it, and that has ended."""


class Ledger(StateMachine):
    """Only the thread that has opened its connection can use that."""

    @cached_property
    def db(self):
        db = sqlite3.connect(":memory:", factory=UnclosedConnection)
        db.execute("CREATE TABLE entries (text BLOB)")
        return db

    def apply(self, command):
        self.db.execute("INSERT INTO entries VALUES (?)", (command,))
        return b""

    def digest(self):
        return b"".join(self.snapshot())

    def snapshot(self):
        for (text,) in self.db.execute("SELECT text FROM entries"):
            yield text + b"\n"

    def restore(self, data):
        self.db.execute("DELETE FROM entries")
        for line in bytes(data).splitlines():
            self.apply(line)


class Unsaved(KvStateMachine):
    def snapshot(self):
        yield b""
        raise OSError("no room")


def export(directory, *options):
    return invoke("snapshot", "export", directory / "node", directory / "backup", *options)


def export_with_trial(directory, monkeypatch):
    """Export a `Ledger` with edited code, which two further instances try first."""
    with BlockingNode(config_for(directory / "node", program="v1"), Ledger()) as node:
        node.propose(b"in the snapshot")
        node.force_snapshot()
        node.propose(b"in the log")
        until = node.read_index()
        node.propose(b"left out")
    monkeypatch.setattr(description, "code_hash", lambda _: "edited")
    ran = export(directory, "--state-machine", f"{__name__}:Ledger", "--until", until)
    assert (ran.returncode, b"but may differ before it" in ran.stderr) == (0, True), ran.stderr


def replay_threads():
    return [each for each in threading.enumerate() if each.name.startswith("octopii-replay")]


def test_a_state_machine_can_use_an_object_that_is_bound_to_its_thread(tmp_path, monkeypatch):
    export_with_trial(tmp_path, monkeypatch)
    assert b"in the snapshot\nin the log\n" in (tmp_path / "backup").read_bytes()


def test_an_export_ends_its_threads(tmp_path, monkeypatch):
    export_with_trial(tmp_path, monkeypatch)
    assert replay_threads() == []


def test_an_error_on_the_thread_ends_the_export(tmp_path):
    with BlockingNode(config_for(tmp_path / "node"), Unsaved()) as node:
        node.propose(b"SET a 1")
        ran = export(tmp_path, "--state-machine", f"{__name__}:Unsaved")
    assert "no room" in one_line(ran)


def test_many_entries_share_a_switch_to_the_thread(tmp_path, monkeypatch):
    sizes, run = [], ReplayThread.run
    monkeypatch.setattr(ReplayThread, "run", lambda thread, work: sizes.append(len(work.entries)) or run(thread, work))
    with BlockingNode(config_for(tmp_path / "node"), KvStateMachine()) as node:
        while node.read_index() <= history.MAX_BATCH_ENTRIES:
            node.propose(b"SET a 1")
        assert export(tmp_path).returncode == 0
    assert (len(sizes), sizes[0]) == (2, history.MAX_BATCH_ENTRIES)


@contextlib.contextmanager
def interruptible(number):
    """The tests may run with a signal ignored, as under `nohup`, and a child would inherit that."""
    before = signal.signal(number, signal.default_int_handler)
    try:
        yield
    finally:
        signal.signal(number, before)


@pytest.mark.integration
@pytest.mark.parametrize(("number", "code"), [(signal.SIGINT, 130), (signal.SIGTERM, -signal.SIGTERM)])
def test_a_signal_during_an_endless_command_leaves_no_file(number, code, tmp_path):
    """The command's own thread receives the signal, and goes on creating files."""
    (tmp_path / "endless.py").write_text(ENDLESS.replace("SIGNAL", number.name))
    (saved := tmp_path / "saved").mkdir()
    options = ("--state-machine", "endless:KvStateMachine", "--accept-replay")
    with BlockingNode(config_for(tmp_path / "node"), KvStateMachine()) as node, interruptible(number):
        node.propose(b"SET a 1")
        ran = octopii("snapshot", "export", "node", saved / "b", *options, cwd=tmp_path)
    assert (ran.returncode, ran.stderr, list(saved.iterdir())) == (code, b"", [])


def test_no_further_entry_runs_after_ctrl_c(tmp_path, monkeypatch):
    commands, is_closed, close = [], threading.Event(), ReplayThread.close

    def apply(_machine, command):
        commands.append(command)
        if len(commands) == 1:
            signal.raise_signal(signal.SIGINT)
        is_closed.wait(TIMEOUT)
        return b""

    monkeypatch.setattr(ReplayThread, "close", lambda thread: (close(thread), is_closed.set()))
    with BlockingNode(config_for(tmp_path / "node"), KvStateMachine()) as node, interruptible(signal.SIGINT):
        node.propose(b"SET a 1")
        node.propose(b"SET b 2")
        monkeypatch.setattr(KvStateMachine, "apply", apply)
        assert export(tmp_path, "--accept-replay").returncode == 130
    wait_until(lambda: not replay_threads())
    assert commands == [b"SET a 1"]
