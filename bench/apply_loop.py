"""Applying commands without log and network: the key-value store, a typed state machine, and the replica's overhead."""

import time
from collections.abc import Callable, Iterator
from typing import Any

from bench import measure
from bench.measure import Effort, Row
from octopii import StateMachine, TypedStateMachine, command
from octopii.machines import KvStateMachine
from octopii.raft import Entry, EntryKind
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.sessions import new_session_id
from octopii.replica.apply.work import ApplyWork
from octopii.wire.entries import (
    CommandBatch,
    EntryItem,
    EntryPayload,
    OpenSession,
    ReplicatedTime,
    encode_entry,
)

KEYS = 10_000
GROUP = 256
"""Commands in one entry, as when that many calls are in flight."""

_FULL_COUNT = 200_000


class TypedKv(TypedStateMachine, transactional=False):
    """The key-value store's SET, as a typed command."""

    values: dict[str, str]

    @command
    def put(self, key: str, value: str) -> bool:
        """Set a key; whether it is new."""
        new = key not in self.values
        self.values[key] = value
        return new


class WithoutDigest(Applier):
    """An applier that keeps no digest of its answers."""

    def __init__(self, state_machine: StateMachine, **options: Any) -> None:
        super().__init__(state_machine, **options)
        assert callable(self.state.add_results)  # or the next line would replace nothing
        self.state.add_results = lambda _results: None


def rows(effort: Effort) -> Iterator[Row]:
    """Bare loops, and the applier's loop with and without the digest."""
    count = effort.count(_FULL_COUNT)
    pairs = [(f"key-{n % KEYS}", "v" * 80) for n in range(count)]
    texts = [f"SET {key} {value}".encode() for key, value in pairs]
    calls = [TypedKv.put.encode(key, value) for key, value in pairs]

    def applying(state_machine: Callable[[], StateMachine], commands: list[bytes]) -> Callable[[], float]:
        def run() -> float:
            apply = state_machine().apply
            return _micros(lambda: [apply(each) for each in commands], count)

        return run

    figures = measure.take_turns(
        {
            "KvStateMachine, SET": applying(KvStateMachine, texts),
            "typed state machine": applying(TypedKv, calls),
        },
        rounds=effort.rounds,
    )
    yield Row(title="apply, bare loop, 100 B", unit="us", digits=2, figures=figures)
    entries = _entries(texts)
    yield Row(
        title=f"applier, {GROUP} SETs an entry",
        unit="us",
        digits=2,
        figures=measure.take_turns(
            {
                "with digest": lambda: _apply_all(Applier, entries, count),
                "without digest": lambda: _apply_all(WithoutDigest, entries, count),
            },
            rounds=effort.rounds,
        ),
        note="a command, with clock, session and answer; the digest is what replicas are compared by",
    )


def _entries(commands: list[bytes]) -> list[Entry]:
    """A log of one session that sends commands in groups, and acknowledges each group with the next."""
    items: list[EntryItem] = [OpenSession(nonce=b"n" * 16, ttl_ns=1 << 60, max_sessions=1)]
    for first in range(0, len(commands), GROUP):
        group = commands[first : first + GROUP]
        items.append(
            CommandBatch(session=new_session_id(b"n" * 16, 2), base_sequence=first, acked=first, commands=group)
        )
    return [
        Entry(
            term=1,
            index=index,
            kind=EntryKind.NORMAL,
            data=encode_entry(EntryPayload(ReplicatedTime(index, index), [item])),
        )
        for index, item in enumerate(items, start=2)
    ]


def _apply_all(kind: type[Applier], entries: list[Entry], count: int) -> float:
    applier = kind(KvStateMachine(), timer=time.perf_counter)
    taken = _micros(lambda: [applier.run(ApplyWork([entry], {})) for entry in entries], count)
    assert applier.state.index == entries[-1].index
    assert len(applier.state.sessions) == 1
    return taken


def _micros(work: Callable[[], object], count: int) -> float:
    return 1e6 / measure.rate(count, work)
