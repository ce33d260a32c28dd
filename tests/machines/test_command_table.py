"""Each row of command_examples.txt is executed, and docs/api/machines.md lacks no command."""

import re
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from octopii.errors import CommandError
from octopii.machines import (
    CompositeStateMachine,
    CounterStateMachine,
    DeferredWorkStateMachine,
    EventLogStateMachine,
    KvStateMachine,
    RegistryStateMachine,
    ShardedStateMachine,
    TaskQueueStateMachine,
    TimeSeriesStateMachine,
    VersionedStateMachine,
)
from octopii.state_machine import StateMachine
from tests.machines.specimens import SPECIMENS, written

PAGE = Path(__file__).resolve().parents[2] / "docs" / "api" / "machines.md"
EXAMPLES = Path(__file__).with_name("command_examples.txt")
START = 1_700_000_000.0

MACHINES: dict[str, Callable[[], StateMachine]] = {
    "KV": KvStateMachine,
    "Counter": CounterStateMachine,
    "TimeSeries": TimeSeriesStateMachine,
    "EventLog": EventLogStateMachine,
    "Registry": RegistryStateMachine,
    "TaskQueue": TaskQueueStateMachine,
    "Versioned": VersionedStateMachine,
    "DeferredWork": DeferredWorkStateMachine,
    "Composite": lambda: CompositeStateMachine({"kv": KvStateMachine, "counter": CounterStateMachine}),
    "Sharded": ShardedStateMachine,
}


class Row(msgspec.Struct):
    """One row of the table."""

    state_machine: str
    example: str
    gives: str
    as_query: str


def rows() -> list[Row]:
    """Return the rows of the table, without its head."""
    lines = [line for line in EXAMPLES.read_text(encoding="utf-8").splitlines() if not line.startswith("#")]
    return [Row(*(cell.strip(" ") for cell in line.split("|"))) for line in lines]


def result(call: Callable[[bytes], bytes], command: bytes) -> str:
    """Format an outcome as in the table."""
    try:
        return f"`{call(command).decode()}`"
    except CommandError as error:
        return f"rejected: {error}"


@pytest.mark.parametrize("name", MACHINES)
def test_each_row_of_the_table_is_what_the_machine_does(name: str) -> None:
    """Each example gives the result in its row. As a query it gives the same, or it is rejected."""
    state_machine = MACHINES[name]()
    state_machine.clock.set(START)
    examples = [row for row in rows() if row.state_machine == name]
    assert examples
    for row in examples:
        example = re.fullmatch("`(.*)`", row.example)
        command = (example[1] if example else "").replace(r"\t", "\t").encode()
        assert example or row.example == "(empty)"
        before = written(state_machine)
        asked = result(state_machine.query, command)
        assert written(state_machine) == before
        assert result(state_machine.apply, command) == row.gives, row
        assert (asked == row.gives) == (row.as_query == "same"), row
        assert row.as_query in ("same", "")
        if row.gives.startswith("rejected"):
            assert written(state_machine) == before


def test_no_command_is_missing_in_the_table() -> None:
    """The page has every verb that the tests know, and marks those that work as queries."""
    for name, specimen in (
        ("KV", "kv"),
        ("Counter", "counter"),
        ("TimeSeries", "time_series"),
        ("EventLog", "event_log"),
        ("Registry", "registry"),
        ("TaskQueue", "task_queue"),
        ("Versioned", "versioned"),
        ("DeferredWork", "deferred_work"),
    ):
        heading = specimen.replace("_", " ")
        (section,) = re.findall(rf"(?is)\n### {heading}\n(.*?)\n#", PAGE.read_text(encoding="utf-8"))
        marks = dict(re.findall(r"\n\| `([A-Z_]+)[^`]*`( \(read\))?", section))
        assert {verb.decode().strip() for verb in SPECIMENS[specimen].verbs} <= marks.keys()
        served = [row for row in rows() if row.state_machine == name and not row.gives.startswith("rejected")]
        reads = {re.findall("[A-Z_]+", row.example)[0] for row in served if row.as_query}
        assert {verb for verb, mark in marks.items() if mark} == reads


def test_every_machine_has_a_malformed_command_in_the_table() -> None:
    """The table shows an invalid command with its error for each state machine."""
    for name in MACHINES:
        assert any(row.gives.startswith("rejected: ") for row in rows() if row.state_machine == name)


@pytest.mark.parametrize("name", MACHINES)
def test_what_is_empty_no_text_or_unknown_is_refused(name: str) -> None:
    """Empty commands, unknown verbs, and verbs that are not text raise `CommandError` everywhere."""
    state_machine = MACHINES[name]()
    before = written(state_machine)
    for command in (
        b"",
        b" ",
        b"\t",
        b"\n",
        b"\xff",
        b"\xff\xfe \x00",
        b"NONSENSE",
        b"NONSENSE a b",
        b"NONSENSE\ta\tb",
    ):
        for call in (state_machine.apply, state_machine.query):
            with pytest.raises(CommandError):
                call(command)
    assert written(state_machine) == before


@pytest.mark.parametrize(
    ("name", "command"),
    [
        ("TimeSeries", b"PUT \xff 1 1"),
        ("EventLog", b"LOG\t\xff\tx\ty"),
        ("EventLog", b"LOG\tx\ty\t\xff"),
        ("Registry", b"REGISTER web \xff 80"),
        ("TaskQueue", b"SUBMIT\t\xff"),
        ("TaskQueue", b"CLAIM\t\xff"),
        ("DeferredWork", b"REQUEST\t\xff"),
        ("Composite", b"\xff:GET a"),
    ],
)
def test_text_has_to_be_utf_8(name: str, command: bytes) -> None:
    """If results contain the text as JSON, other bytes are rejected, and the state does not change."""
    state_machine = MACHINES[name]()
    before = written(state_machine)
    with pytest.raises(CommandError):
        state_machine.apply(command)
    assert written(state_machine) == before
