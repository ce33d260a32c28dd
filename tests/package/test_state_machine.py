"""The interface between a state machine and the replica that runs it."""

import subprocess
import sys
from collections.abc import Iterator

import pytest

from octopii.errors import CommandError, QueryNotSupported
from octopii.state_machine import (
    Buffer,
    Clock,
    ClockDriver,
    Snapshot,
    SnapshotChunks,
    StateMachine,
    restore_snapshot,
)


class Recorder(StateMachine):
    """Records its calls. Its `__init__` does not call that of the base class."""

    def __init__(self) -> None:
        self.seen: list[tuple[float, int, int]] = []
        self.state = b""

    def apply(self, command: bytes) -> bytes:
        if command == b"bad":
            raise CommandError("no")
        self.seen.append((self.clock.now(), self.clock.index, self.clock.term))
        return b"%d" % self.rng.getrandbits(64)

    def snapshot(self) -> Snapshot:
        return self.state

    def restore(self, data: memoryview) -> None:
        self.state = bytes(data)


class Compacting(Recorder):
    def compact(self) -> None:
        self.state = b""


def driven(cluster_id: bytes = b"cluster") -> tuple[Recorder, ClockDriver]:
    state_machine = Recorder()
    return state_machine, ClockDriver(state_machine, cluster_id=cluster_id)


def chunks(result: object, *, chunk_bytes: int = 4) -> list[bytes]:
    return [bytes(chunk) for chunk in SnapshotChunks(result, chunk_bytes=chunk_bytes)]


def test_bare_machine_needs_no_initialiser_and_no_cluster() -> None:
    """`clock` and `rng` work without `super().__init__()`, with a manual clock that starts at 0."""
    state_machine = Recorder()
    assert state_machine.clock.now() == state_machine.clock.monotonic() == 0.0
    state_machine.clock.set(1_700_000_000.0, index=7, term=2)
    state_machine.clock.advance(1.5)
    state_machine.apply(b"x")
    assert state_machine.seen == [(1_700_000_001.5, 7, 2)]
    assert state_machine.clock.monotonic() == 1.5, "a new date is no time that has passed"
    assert state_machine.clock is state_machine.clock


@pytest.mark.parametrize("time", [-1.0, float("nan"), float("inf")])
def test_manual_clock_never_goes_back(time: float) -> None:
    """An earlier or invalid time raises an error, and the clock does not change."""
    clock = Clock()
    with pytest.raises(ValueError, match="never goes back"):
        clock.set(time)
    with pytest.raises(ValueError, match="never goes back"):
        clock.advance(time)
    with pytest.raises(ValueError, match="never goes back"):
        clock.set(1.0, monotonic=time)
    assert clock.now() == clock.monotonic() == 0.0


def test_the_clock_of_a_replica_cannot_be_set_manually() -> None:
    """Once a replica moves the clock, it cannot be set manually."""
    state_machine, driver = driven()
    driver.enter_entry(1, 1, 5.0)
    with pytest.raises(RuntimeError, match="cluster's log"):
        state_machine.clock.set(10.0)
    assert state_machine.clock.now() == 5.0


def test_applied_time_is_the_maximum_of_the_times_so_far() -> None:
    """Neither clock goes back, whatever an entry says."""
    state_machine, driver = driven()
    for index, (time, monotonic) in enumerate([(100.0, 7.0), (40.0, 8.0), (101.0, 6.0)], start=1):
        driver.enter_entry(index, 3, time, monotonic)
        state_machine.apply(b"x")
    assert state_machine.seen == [(100.0, 1, 3), (100.0, 2, 3), (101.0, 3, 3)]
    assert state_machine.clock.monotonic() == 8.0


def test_restored_clock_goes_back_to_the_snapshot() -> None:
    """Both clocks get the time of the snapshot, even if that is earlier."""
    state_machine, driver = driven()
    driver.enter_entry(9, 4, 500.0, 50.0)
    driver.restore(index=3, term=2, time=100.0, monotonic=10.0)
    assert state_machine.clock.monotonic() == 10.0
    assert (state_machine.clock.now(), state_machine.clock.index, state_machine.clock.term) == (100.0, 3, 2)


def test_each_command_has_random_numbers_of_its_own() -> None:
    """Each position in each entry has its own random numbers."""
    state_machine, driver = driven()
    results = []
    for index in (1, 2):
        driver.enter_entry(index, 1, 0.0)
        for position in range(3):
            driver.enter_command(position)
            results.append(state_machine.apply(b"x"))
    assert len(set(results)) == 6


def test_random_numbers_depend_on_cluster_index_and_position_only() -> None:
    """A replica that starts from a snapshot draws the same numbers as one that applied all commands."""
    first, driver = driven()
    for index in range(1, 6):
        driver.enter_entry(index, 1, float(index))
        first.apply(b"x")
    driver.enter_command(2)
    expected = first.apply(b"x")
    second, driver = driven()
    driver.enter_entry(5, 1, 0.0)
    driver.enter_command(2)
    assert second.apply(b"x") == expected
    other, driver = driven(b"another cluster")
    driver.enter_entry(5, 1, 0.0)
    driver.enter_command(2)
    assert other.apply(b"x") != expected


def test_random_numbers_go_on_within_one_command() -> None:
    """Reading `rng` twice in a command continues the sequence."""
    state_machine, driver = driven()
    driver.enter_entry(1, 1, 0.0)
    assert state_machine.rng.getrandbits(64) != state_machine.rng.getrandbits(64)


def test_random_numbers_are_fixed_by_the_format() -> None:
    """The seed must never change, or replicas would diverge during an upgrade."""
    state_machine, driver = driven(b"c")
    driver.enter_entry(12, 3, 0.0)
    driver.enter_command(4)
    assert state_machine.rng.random() == FIRST_NUMBER


FIRST_NUMBER = 0.8870010412929751


@pytest.mark.slow
def test_random_numbers_do_not_depend_on_the_hash_seed() -> None:
    """Processes with different hash seeds draw the same numbers."""
    program = (
        "import tests.package.test_state_machine as t\n"
        "machine, driver = t.driven()\n"
        "driver.enter_entry(3, 1, 0.0)\n"
        "print(machine.apply(b'x').decode())\n"
    )
    out = {
        subprocess.run(
            [sys.executable, "-c", program], env={"PYTHONHASHSEED": seed}, capture_output=True, check=True
        ).stdout
        for seed in ("1", "2")
    }
    assert len(out) == 1


def test_query_is_refused_by_default() -> None:
    """The error names the state machine that has no `query`."""
    with pytest.raises(QueryNotSupported, match="Recorder"):
        Recorder().query(b"x")


def test_state_machines_that_use_time_need_compaction() -> None:
    """A state machine needs regular compaction entries if it overrides `compact` or reads the clock."""
    state_machine, driver = driven()
    assert not driver.wants_compaction
    state_machine.clock.monotonic()
    assert driver.wants_compaction
    assert ClockDriver(Compacting()).wants_compaction


def test_a_state_machine_needs_three_methods() -> None:
    """Without `apply`, `snapshot` or `restore`, no instance can be created."""

    class Half(StateMachine):
        def apply(self, command: bytes) -> bytes:
            return command

    with pytest.raises(TypeError, match="abstract"):
        Half()  # type: ignore[abstract]


def test_snapshot_buffers_are_cut_into_bounded_chunks() -> None:
    """All three forms of a snapshot give the same bytes, in chunks of limited size."""

    def generate() -> Iterator[Buffer]:
        yield b"012"
        yield bytearray(b"")
        yield memoryview(b"3456789")

    assert chunks(b"0123456789") == [b"0123", b"4567", b"89"]
    assert chunks(generate()) == [b"012", b"3456", b"789"]
    assert chunks(generate) == [b"012", b"3456", b"789"]
    assert chunks(lambda: bytearray(b"0123456789")) == [b"0123", b"4567", b"89"]
    assert chunks([b"ab", b"c"]) == [b"ab", b"c"]
    assert chunks(b"") == []
    assert chunks(memoryview(b"abcdef")[::2]) == [b"ace"]


def test_only_callables_and_bytes_may_be_written_beside_commands() -> None:
    """A mutable buffer or an iterator must be read before the next command."""
    assert SnapshotChunks(b"x").is_frozen
    assert SnapshotChunks(lambda: b"x").is_frozen
    assert not SnapshotChunks(bytearray(b"x")).is_frozen
    assert not SnapshotChunks(memoryview(bytearray(b"x"))).is_frozen
    assert not SnapshotChunks(iter([b"x"])).is_frozen


@pytest.mark.parametrize("result", [None, 7, "text", lambda: None, [b"x", "text"], [3], lambda: "text"])
def test_a_wrong_snapshot_type_is_named(result: object) -> None:
    """An invalid result of `snapshot` raises `TypeError` with its type."""
    with pytest.raises(TypeError, match=r"NoneType|int|str"):
        chunks(result)


def test_snapshots_of_another_version_go_through_migrate() -> None:
    """`migrate` converts only snapshots of another version. By default it raises an error, and nothing changes."""

    class Second(Recorder):
        snapshot_version = 2

        def migrate(self, version: int, data: memoryview) -> Buffer:
            return b"from %d: " % version + bytes(data)

    state_machine = Second()
    restore_snapshot(state_machine, version=2, data=memoryview(b"as is"))
    assert state_machine.state == b"as is"
    restore_snapshot(state_machine, version=1, data=memoryview(b"old"))
    assert state_machine.state == b"from 1: old"
    plain = Recorder()
    plain.state = b"kept"
    with pytest.raises(ValueError, match=r"Recorder reads snapshots of version 1, but this one has version 9"):
        restore_snapshot(plain, version=9, data=memoryview(b"new"))
    assert plain.state == b"kept"
