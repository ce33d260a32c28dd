"""Rules for every included state machine: determinism, valid snapshots, and no error except `CommandError`."""

import pytest
from hypothesis import given
from hypothesis import strategies as st

from octopii.errors import CommandError
from octopii.state_machine import SnapshotChunks, StateMachine
from octopii.testing import check_determinism
from tests.machines.specimens import SPECIMENS, Specimen, state_of, written
from tests.support.sampling import sample

pytestmark = pytest.mark.parametrize("specimen", SPECIMENS.values(), ids=SPECIMENS.keys())


def alive(specimen: Specimen) -> StateMachine:
    state_machine = specimen.factory()
    state_machine.clock.set(1_700_000_000.0)
    apply_all(state_machine, specimen.commands)
    return state_machine


def apply_all(state_machine: StateMachine, commands: list[bytes]) -> None:
    for command in commands:
        try:
            state_machine.apply(command)
        except CommandError:
            pass
        state_machine.clock.advance(0.5)


def results(state_machine: StateMachine, specimen: Specimen) -> list[bytes]:
    return [outcome(state_machine, query) for query in specimen.queries]


def outcome(state_machine: StateMachine, query: bytes) -> bytes:
    try:
        return state_machine.query(query)
    except CommandError as error:
        return str(error).encode()


@pytest.mark.slow_variants
@pytest.mark.parametrize("other_processes", sample((False, True), False))
def test_it_is_deterministic(specimen: Specimen, other_processes: bool) -> None:
    """Snapshots, other processes, other hash seeds and other wall clocks make no difference."""
    check_determinism(
        specimen.factory,
        specimen.commands,
        queries=specimen.queries,
        compare_snapshots=specimen.fixed_order,
        other_processes=other_processes,
    )


def test_a_restored_copy_returns_the_same_results(specimen: Specimen) -> None:
    """The copy returns the same results, has the same snapshot, and has lost its earlier state."""
    state_machine = alive(specimen)
    copy = specimen.factory()
    apply_all(copy, specimen.commands[:3])
    copy.restore(memoryview(written(state_machine)))
    copy.use_clock(state_machine.clock)
    assert results(copy, specimen) == results(state_machine, specimen)
    assert state_of(copy) == state_of(state_machine)
    empty = specimen.factory()
    copy.restore(memoryview(written(empty)))
    assert state_of(copy) == state_of(empty) != state_of(state_machine)


def test_a_snapshot_is_frozen(specimen: Specimen) -> None:
    """Commands and compactions after `snapshot` do not change the bytes that are written later."""
    state_machine = specimen.factory()
    half = len(specimen.commands) // 2
    apply_all(state_machine, specimen.commands[:half])
    expected = written(state_machine)
    view = SnapshotChunks(state_machine.snapshot())
    assert view.is_frozen
    apply_all(state_machine, specimen.commands[half:])
    state_machine.clock.advance(4_000_000_000.0)
    state_machine.compact()
    assert written(state_machine) != expected
    assert b"".join(view) == expected


@pytest.mark.slow_variants
def test_a_snapshot_that_is_cut_is_refused(specimen: Specimen) -> None:
    """A truncated snapshot raises `ValueError` and changes nothing."""
    whole = written(alive(specimen))
    state_machine = specimen.factory()
    state_machine.apply(specimen.commands[0])
    before = written(state_machine)
    for cut in range(len(whole)):
        with pytest.raises(ValueError, match="snapshot"):
            state_machine.restore(memoryview(whole)[:cut])
    with pytest.raises(ValueError, match="snapshot"):
        state_machine.restore(memoryview(whole + b"\x00"))
    assert written(state_machine) == before


@pytest.mark.slow_variants
def test_a_snapshot_of_another_machine_is_refused(specimen: Specimen) -> None:
    """No state machine accepts the snapshot of another one."""
    state_machine = specimen.factory()
    for name, other in SPECIMENS.items():
        if other.inside or name == specimen.inside:
            continue
        if other is not specimen:
            with pytest.raises(ValueError, match="snapshot"):
                state_machine.restore(memoryview(written(alive(other))))


@pytest.mark.slow_variants
@given(data=st.data())
def test_a_corrupt_snapshot_raises_nothing_but_value_error(specimen: Specimen, data: st.DataObject) -> None:
    """`restore` of modified bytes either raises `ValueError` and changes nothing, or gives a valid state."""
    whole = bytearray(written(alive(specimen)))
    for _ in range(data.draw(st.integers(1, 3))):
        whole[data.draw(st.integers(0, len(whole) - 1))] = data.draw(st.integers(0, 255))
    state_machine = specimen.factory()
    state_machine.apply(specimen.commands[0])
    before = written(state_machine)
    try:
        state_machine.restore(memoryview(bytes(whole)))
    except ValueError:
        assert written(state_machine) == before
    else:
        results(state_machine, specimen)
        state_machine.compact()
        state_machine.restore(memoryview(written(state_machine)))


@pytest.mark.slow_variants
@given(data=st.data())
def test_a_bad_command_raises_nothing_but_command_error(specimen: Specimen, data: st.DataObject) -> None:
    """Random commands return bytes or raise `CommandError`, which changes nothing."""
    state_machine = specimen.factory()
    apply_all(state_machine, specimen.commands[:6])
    verb = data.draw(st.sampled_from([*specimen.verbs, b""]))
    separator = verb[-1:] or b" "
    parts = data.draw(st.lists(st.one_of(st.binary(max_size=5), st.sampled_from([b"1", b"-9", b"+5", b"1e5", b"1_0"]))))
    command = verb + separator.join(parts)
    before = state_of(state_machine)
    for call in (state_machine.apply, state_machine.query):
        refusal = None
        try:
            assert isinstance(call(command), bytes)
        except CommandError as error:
            refusal = str(error)
        if refusal is not None:
            assert state_of(state_machine) == before
            assert refusal.isascii()
            assert len(refusal) < 300
        before = state_of(state_machine)


def test_queries_change_nothing(specimen: Specimen) -> None:
    """Queries do not change the state, and commands that write are rejected as queries."""
    state_machine = alive(specimen)
    before = state_of(state_machine)
    results(state_machine, specimen)
    with pytest.raises(CommandError):
        state_machine.query(specimen.commands[0])
    assert state_of(state_machine) == before
