"""The reference of the simulator knows which calls were executed, and its ledger of jobs notices a broken rule."""

from types import SimpleNamespace

import pytest

from octopii.jobs.messages import JobOptions, JobRecord, TaskLimits
from octopii.machines import KvStateMachine
from octopii.raft import Entry, EntryKind
from octopii.replica.apply.work import ApplyWork
from octopii.sim.checks.invariants import Reference, Violation
from octopii.sim.traffic.jobs import JobLedger
from octopii.sim.world.node import VERSION_MARK
from octopii.store.messages import encode
from octopii.wire import entries


def entry(index, *items):
    data = entries.encode_entry(entries.EntryPayload(entries.ReplicatedTime(index, index), list(items)))
    return ApplyWork([Entry(index=index, term=1, kind=EntryKind.NORMAL, data=data)], {})


def test_a_call_behind_the_effects_of_a_precopy_counts_as_executed():
    """Effects take no position in their entry."""
    reference = Reference((KvStateMachine,), lambda *applied: None)
    (opened,) = reference.applier.run(
        entry(1, entries.OpenSession(nonce=b"n" * 16, ttl_ns=10**12, max_sessions=1))
    ).opened
    batch = entries.CommandBatch(session=opened.session, base_sequence=0, acked=0, commands=[b"SET a b"])
    reference.follow(entry(2, entries.Effects(after=0, last=1, size=1, piece=b"."), batch))
    reference.advance(2, lambda _state: None)
    assert reference.executed() == {(opened.session, 0, b"SET a b")}


def test_the_checks_see_the_built_in_state_that_a_migration_replaces():
    reference = Reference((KvStateMachine, KvStateMachine), lambda *applied: None)
    before, shown = reference.applier.state.built_in, []
    reference.follow(entry(1, entries.NameProgram("old")))
    reference.follow(entry(2, entries.SwitchProgram(since=1, held_at=0, term=1, program=f"new{VERSION_MARK}1", base=1)))
    reference.advance(2, shown.append)
    assert [each is before for each in shown] == [True, False]


def job(state, job_id=1, **fields):
    return JobRecord(job_id, "sync", encode(0), state, at=0.0, enqueued_at=0.0, changed_at=0.0, **fields)


def follow(ledger, jobs):
    """Show the ledger a built-in state with these jobs."""
    index = SimpleNamespace(jobs={each.id: each for each in jobs})
    table = SimpleNamespace(index=index, states=SimpleNamespace(monotonic=0.0))
    ledger.follow(SimpleNamespace(jobs=table))


UNIQUE = JobOptions(is_unique=True)


@pytest.mark.parametrize(
    ("before", "after", "rule"),
    [
        pytest.param(job("succeeded", attempts=1, result=encode(1)), [job("queued")], "results", id="result undone"),
        pytest.param(job("queued"), [job("succeeded", attempts=2, result=encode(1))], "results", id="late result"),
        pytest.param(job("queued", headers=b"trace"), [job("queued")], "headers", id="headers dropped"),
        pytest.param(
            job("queued", options=UNIQUE),
            [job("queued", options=UNIQUE), job("queued", job_id=2, options=UNIQUE)],
            "unique",
            id="unique job made twice",
        ),
    ],
)
def test_the_ledger_of_jobs_names_the_rule_that_a_change_breaks(before, after, rule):
    ledger = JobLedger(TaskLimits(1))
    follow(ledger, [before])
    with pytest.raises(Violation) as caught:
        follow(ledger, after)
    assert caught.value.rule == rule
