"""State machines that contain others have their command version and a digest of their state."""

import time
from collections.abc import Callable

import pytest

from octopii.errors import CommandError
from octopii.machines import (
    CompositeStateMachine,
    IncrementalStateMachine,
    InstrumentedStateMachine,
    KvStateMachine,
    ShardedStateMachine,
)
from octopii.state_machine import ClockDriver, StateMachine
from octopii.typed import TypedStateMachine, command


class Inner(TypedStateMachine, transactional=False):
    total: int = 0

    @command
    def add(self, n: int) -> int:
        self.total += n
        return self.total

    @command(since=3)
    def double(self) -> int:
        self.total *= 2
        return self.total

    def digest(self) -> bytes:
        return b"%d" % self.total


HOLDERS: dict[str, tuple[Callable[[], StateMachine], bytes]] = {
    "composite": (lambda: CompositeStateMachine({"kv": KvStateMachine, "in": Inner}), b"in:"),
    "sharded": (lambda: ShardedStateMachine(shards=4, factory=Inner, key_of=lambda _command: b"key"), b""),
    "incremental": (lambda: IncrementalStateMachine(Inner), b""),
    "instrumented": (lambda: InstrumentedStateMachine(Inner(), timer=time.perf_counter), b""),
}


@pytest.mark.parametrize("name", list(HOLDERS))
def test_a_machine_inside_another_follows_the_cluster_s_version(name: str) -> None:
    """The outer one has the version of the inner one, which follows the active version."""
    make, prefix = HOLDERS[name]
    state_machine = make()
    assert state_machine.command_version == state_machine.active_version == 3
    driver = ClockDriver(state_machine)
    driver.set_active_version(2)
    call = prefix + Inner.double.encode()
    with pytest.raises(CommandError, match="there is no command 'double'"):
        state_machine.apply(call)
    driver.set_active_version(3)
    assert Inner.double.decode(state_machine.apply(call)) == 0


@pytest.mark.parametrize("name", list(HOLDERS))
def test_a_digest_inside_counts(name: str) -> None:
    """Equal states have equal digests, and different states have different ones."""
    make, prefix = HOLDERS[name]
    one, other = make(), make()
    assert one.digest() is not None
    assert one.digest() == other.digest()
    one.apply(prefix + Inner.add.encode(1))
    assert one.digest() != other.digest()


def test_what_holds_machines_without_digest_has_none() -> None:
    """The included state machines have no digest. Only their results are compared."""
    assert CompositeStateMachine({"a": KvStateMachine, "b": KvStateMachine}).digest() is None
    assert ShardedStateMachine().digest() is None
    assert IncrementalStateMachine(KvStateMachine).digest() is None
