"""Snapshots that are read in parts, and restored without a copy."""

from collections.abc import Iterator

from octopii import StateMachine
from octopii.machines import CompositeStateMachine, CounterStateMachine
from octopii.sim.checks.combined_models import StateMachineModel
from octopii.sim.checks.invariants import snapshot_bytes
from octopii.state_machine import SnapshotChunks
from octopii.testing import check_determinism
from octopii.testing.states import comparable_state
from tests.machines.specimens import written


def test_all_parts_of_a_composite_are_frozen_together() -> None:
    """A part that is read after further commands has the same index as one that was read before them."""
    state_machine, copy = (CompositeStateMachine(dict.fromkeys("ab", CounterStateMachine)) for _ in range(2))
    commands = (b"a:INC n", b"b:INC n")
    assert [state_machine.apply(command) for command in commands] == [b"1", b"1"]
    pieces = iter(SnapshotChunks(state_machine.snapshot()))
    early = bytes(next(pieces))
    assert [state_machine.apply(command) for command in commands] == [b"2", b"2"]
    copy.restore(memoryview(early + b"".join(pieces)))
    assert (copy.query(b"a:GET n"), copy.query(b"b:GET n")) == (b"1", b"1")


class Numbers(StateMachine):
    """Writes a snapshot in its own format, and reads it without a copy."""

    def __init__(self) -> None:
        self.numbers = memoryview(b"").cast("q")

    def apply(self, command: bytes) -> bytes:
        self.numbers = memoryview(bytes(self.numbers.cast("B")) + int(command).to_bytes(8, "little")).cast("q")
        return b"%d" % len(self.numbers)

    def snapshot(self) -> memoryview:
        return self.numbers

    def restore(self, data: memoryview) -> None:
        self.numbers = data.cast("q")


def test_a_state_may_be_a_view_of_its_snapshot() -> None:
    """A state machine can use any format, and can refer to the bytes of the snapshot instead of copying them."""
    state_machine, copy = Numbers(), Numbers()
    state_machine.apply(b"7")
    data = memoryview(written(state_machine))
    copy.restore(data)
    assert copy.numbers.obj is data.obj
    check_determinism(Numbers, [b"%d" % n for n in range(20)], other_processes=False)


class Tape(StateMachine):
    """Yields each byte of its snapshot in the same buffer."""

    def __init__(self) -> None:
        self.tape = b"ab"

    def apply(self, command: bytes) -> bytes:
        self.tape += command
        return self.tape

    def snapshot(self) -> Iterator[bytearray]:
        buffer = bytearray(1)
        for byte in self.tape:
            buffer[0] = byte
            yield buffer

    def restore(self, data: memoryview) -> None:
        self.tape = bytes(data)


def test_check_determinism_accepts_a_snapshot_that_refills_one_buffer() -> None:
    """A node writes each piece before it asks for the next one, so such a class is correct."""
    check_determinism(Tape, [b"c", b"d", b"e"], snapshot_every=1, other_processes=False)


def test_compared_states_have_each_filling_of_a_reused_buffer() -> None:
    """Otherwise the checks would take different states for equal, and the simulator's model would be wrong."""
    assert comparable_state(Tape()) == b"ab"
    assert snapshot_bytes(Tape()) == b"ab"
    assert StateMachineModel(Tape).initial() == b"ab"
