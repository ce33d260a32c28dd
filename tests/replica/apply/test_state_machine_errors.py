"""Exceptions of a state machine are logged in full once, and then counted."""

import contextlib
import logging
import sqlite3
from collections.abc import Callable
from typing import Any

import apsw
import pytest

from octopii.machines import KvStateMachine
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.state_machine_errors import (
    MAX_KINDS,
    MAX_TRACE_CHARACTERS,
    StateMachineErrorLog,
)
from octopii.replica.apply.work import WakeupResult, WakeupWork
from octopii.typed.local_errors import is_local_error
from octopii.wire.requests import CompactRequest
from tests.replica.clusters import Cluster


def errors_of(caplog: pytest.LogCaptureFixture) -> list[str]:
    return [record.getMessage() for record in caplog.records if record.levelno == logging.ERROR]


def test_each_node_whose_machine_raised_logs_the_traceback_once(caplog: pytest.LogCaptureFixture) -> None:
    """The line has method, exception, entry and place. After that, each tenfold number is logged."""
    cluster = Cluster(1)
    client = cluster.client()
    for _ in range(12):
        cluster.wait(client.propose(b"raise it"))
    cluster.settle()
    lines = errors_of(caplog)
    for node_id in cluster.nodes:
        first, tenth = [line for line in lines if line.startswith(f"node {node_id}: ")]
        assert first.startswith(f"node {node_id}: apply() raised KeyError: 'raise it' (entry ")
        assert "Traceback" in first
        assert ", line " in first
        assert tenth.endswith(", 10 times so far")
    assert len(lines) == 2 * len(cluster.nodes)


@pytest.mark.parametrize("method", ["query", "compact"])
def test_what_other_methods_raise_is_logged_too(method: str, caplog: pytest.LogCaptureFixture) -> None:
    """The caller of a query gets its exception, and no caller gets that of a compaction."""
    cluster = Cluster(2)
    client = cluster.client()
    cluster.write(client)

    def fail(*_: object) -> bytes:
        return b"%d" % (1 // 0)

    for node in cluster.nodes.values():
        setattr(node.state_machine, method, fail)
    if method == "query":
        cluster.wait(client.query())
    else:
        cluster.wait(client.request(CompactRequest(0)))
    cluster.settle()
    assert any(f": {method}() raised ZeroDivisionError: " in line for line in errors_of(caplog))


def _note(errors: StateMachineErrorLog, error: Exception) -> None:
    try:
        raise error
    except Exception as raised:  # noqa: BLE001
        errors.record("apply", 7, raised, str(raised))


def test_types_and_places_are_told_apart() -> None:
    """Each combination of type and line is logged in full once."""
    errors = StateMachineErrorLog()
    for error in (ValueError("a"), KeyError("b"), ValueError("c")):
        _note(errors, error)
    try:
        raise ValueError("d")
    except ValueError as raised:
        errors.record("apply", 8, raised, str(raised))
    told = errors.take_due()
    assert [(each.text, each.count, bool(each.trace)) for each in told] == [
        ("ValueError: a", 1, True),
        ("KeyError: 'b'", 1, True),
        ("ValueError: d", 1, True),
    ]
    assert errors.take_due() == []


def test_what_is_told_apart_is_bounded() -> None:
    """Beyond the limit, all others are counted together."""
    errors = StateMachineErrorLog()
    for number in range(MAX_KINDS + 1000):
        _note(errors, type(f"Error{number}", (Exception,), {})(""))
    told = errors.take_due()
    assert [each.count for each in told] == [1] * MAX_KINDS + [1, 10, 100, 1000]


def test_a_traceback_is_cut_to_its_end() -> None:
    """Of a long traceback, the end with the exception is kept."""
    errors = StateMachineErrorLog()
    _note(errors, ValueError("a" * 2 * MAX_TRACE_CHARACTERS + "the end"))
    (told,) = errors.take_due()
    assert len(told.trace) == MAX_TRACE_CHARACTERS + len("...")
    assert told.trace.endswith("the end")


@pytest.mark.parametrize("connect", [sqlite3.connect, apsw.Connection], ids=["sqlite3", "apsw"])
def test_a_full_database_stops_one_replica(connect: Callable[[str], Any]) -> None:
    """It is no result of the command, although SQLite does not raise `OSError`. A wrong statement is one."""
    cluster = Cluster(1)
    client = cluster.client()
    cluster.write(client)
    cluster.settle()
    with contextlib.closing(connect(":memory:")) as database:
        with pytest.raises((sqlite3.Error, apsw.Error)) as wrong:
            database.execute("nonsense")
        assert not is_local_error(wrong.value)
        database.execute("PRAGMA max_page_count = 1").fetchall()
        full = cluster.followers[0]
        full.applier._commands._apply_command = lambda _command: database.execute("CREATE TABLE job (id)")
        cluster.write(client)
        cluster.world.run(1.0)
    assert full.replica.availability.failure is not None
    assert "full" in full.replica.availability.failure.reason


def test_an_exit_in_next_wakeup_ends_no_node() -> None:
    """Only leaders call it, so it would end one leader after the other."""

    class Exits(KvStateMachine):
        def next_wakeup(self) -> float | None:
            raise SystemExit

    result = Applier(Exits(), timer=lambda: 0.0).run(WakeupWork())
    assert isinstance(result, WakeupResult)
    assert [each.text for each in result.errors] == ["SystemExit"]


@pytest.mark.parametrize(("wakeup", "warnings"), [(1.7e9, 1), (86_400 * 3650, 0), (float("inf"), 0), (None, 0)])
def test_a_wakeup_on_the_wrong_clock_is_logged_once(wakeup, warnings) -> None:
    """A date is decades away on the monotonic clock."""

    class Sleeps(KvStateMachine):
        def next_wakeup(self) -> float | None:
            return wakeup

    applier = Applier(Sleeps(), timer=lambda: 0.0)
    texts = [each.text for _ in range(2) for each in applier.run(WakeupWork()).errors]
    assert sum("clock.monotonic()" in text for text in texts) == warnings
