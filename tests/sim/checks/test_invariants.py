"""The reference of the simulator knows which calls were executed."""

from octopii.machines import KvStateMachine
from octopii.raft import Entry, EntryKind
from octopii.replica.apply.work import ApplyWork
from octopii.sim.checks.invariants import Reference
from octopii.wire import entries


def test_a_call_behind_the_effects_of_a_precopy_counts_as_executed():
    """Effects take no position in their entry."""
    reference = Reference((KvStateMachine,), lambda *applied: None)

    def next_entry(*items):
        index = reference.index + 1
        data = entries.encode_entry(entries.EntryPayload(entries.ReplicatedTime(index, index), list(items)))
        return ApplyWork([Entry(index=index, term=1, kind=EntryKind.NORMAL, data=data)], {})

    (opened,) = reference.applier.run(
        next_entry(entries.OpenSession(nonce=b"n" * 16, ttl_ns=10**12, max_sessions=1))
    ).opened
    batch = entries.CommandBatch(session=opened.session, base_sequence=0, acked=0, commands=[b"SET a b"])
    reference.follow(next_entry(entries.Effects(after=0, last=1, size=1, piece=b"."), batch))
    reference.advance(2)
    assert reference.executed() == {(opened.session, 0, b"SET a b")}
