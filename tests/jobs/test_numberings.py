"""A job keeps what its numbers and positions mean, so that other code cannot misread its arguments or its result."""

import dataclasses
import enum
from collections import namedtuple

import msgspec
import pytest

from octopii import BlockingWorker, JobFailed, ResultNotKept, StoreFull, sql, task
from octopii.jobs.messages import (
    AddWorker,
    CancelJob,
    Claim,
    ClaimedJob,
    DeclaredTask,
    EnqueueMany,
    EnqueueOptions,
    Outcome,
    RetryJob,
)
from octopii.jobs.table import NO_ARGUMENTS
from octopii.store.messages import FIRST_CLIENT_LEASE, encode
from octopii.version import JOB_NUMBERING_VERSION
from octopii.wire import entries
from octopii.worker import newer_jobs
from octopii.worker.newer_jobs import NewerJobs
from tests.jobs.enqueuing import Raw, Replica
from tests.jobs.tables import Table, done
from tests.support.waiting import wait_until

OLD = enum.Enum("Action", "REFUND CHARGE")
INSERTED = enum.Enum("Action", "CANCEL REFUND CHARGE")
BEFORE = JOB_NUMBERING_VERSION - 1


def taking(hint, returns=str):
    """Return a task with one parameter of this type."""

    def settle(action=None, note: str = ""):
        return repr(action) if returns is str else returns["CHARGE"]

    settle.__annotations__ |= {"action": hint, "return": returns}
    return task(settle, name="settle")


def claimed(message, version=JOB_NUMBERING_VERSION):
    """Return a job as its worker gets it, after a restart of the node."""
    table = Table(version=version)
    table.apply(message)
    table.load(table.snapshot())
    return table.claim(table.join("settle")).jobs[0]


def reason_to_wait(old_hint, new_hint, value):
    outcome = NewerJobs().maybe_postpone(claimed(taking(old_hint)._message((value,), {})), taking(new_hint))
    return outcome and outcome.error


def array_struct(name, fields):
    return msgspec.defstruct(name, fields.split(), array_like=True)


# --- which jobs wait --------------------------------------------------------------------------------------------------


@pytest.mark.parametrize("kind", [enum.Enum, enum.IntEnum, enum.Flag])
@pytest.mark.parametrize("members", ["CANCEL REFUND CHARGE", "CHARGE REFUND", "CHARGE"])
def test_a_renumbered_member_postpones_the_job(kind, members):
    old = kind("Action", "REFUND CHARGE")
    assert "but another one for the code that has written the job" in reason_to_wait(
        old, kind("Action", members), old.REFUND
    )


@pytest.mark.parametrize("define", [namedtuple, array_struct])
def test_a_reordered_field_postpones_the_job(define):
    old = define("Transfer", "source target")
    reason = reason_to_wait(old, define("Transfer", "target source"), old("ann", "shop"))
    assert reason == "Transfer.target has the position 0, but another one for the code that has written the job"


def test_a_renumbered_member_is_found_inside_records_and_containers():
    old, new = (dataclasses.make_dataclass("Order", [("steps", list[each])]) for each in (OLD, INSERTED))
    assert reason_to_wait(dict[str, old], dict[str, new | None], {"a": old([OLD.CHARGE])})


@pytest.mark.parametrize("members", ["REFUND CHARGE CANCEL", "REFUND BILL", "REPAY BILL CANCEL"])
def test_an_appended_or_renamed_member_postpones_no_job(members):
    new = enum.Enum("Renamed", members)
    assert reason_to_wait(OLD, new, OLD.CHARGE) is None
    assert reason_to_wait(new, OLD, new(2)) is None


@pytest.mark.parametrize("define", [namedtuple, array_struct])
def test_a_renamed_field_postpones_no_job(define):
    old = define("Transfer", "source target")
    assert reason_to_wait(old, define("Transfer", "payer target"), old("ann", "shop")) is None


def test_reordered_parameters_postpone_no_job():
    @task(name="settle")
    def old(first: OLD, second: INSERTED): ...

    @task(name="settle")
    def new(second: INSERTED, first: OLD): ...

    assert NewerJobs().maybe_postpone(claimed(old._message((OLD.CHARGE, INSERTED.CHARGE), {})), new) is None


def test_only_the_given_arguments_have_a_numbering():
    """Members that have encoded different jobs before have to count the same bytes for the next one."""
    settle = taking(OLD)
    settle._message((OLD.CHARGE,), {})
    assert settle._message((), {"note": "only"}).numbering == b""


@pytest.mark.parametrize(("hint", "value"), [(int, 1), (enum.StrEnum("Action", "REFUND"), "refund")])
def test_a_type_that_cannot_be_misread_has_no_numbering(hint, value):
    assert taking(hint)._message((hint(value),), {}).numbering == b""


# --- in the cluster ---------------------------------------------------------------------------------------------------


def test_a_unique_job_is_merged_with_one_from_before_a_member_was_appended():
    appended, table = enum.Enum("Action", "REFUND CHARGE CANCEL"), Table()
    first, second = (taking(each).options(unique=True)._message((each.CHARGE,), {}) for each in (OLD, appended))
    assert table.apply(first) == table.apply(second)


def test_a_unique_job_is_not_merged_with_one_whose_number_meant_another_member():
    table = Table()
    refund, cancel = (taking(each).options(unique=True)._message((each(1),), {}) for each in (OLD, INSERTED))
    first, second, third = map(table.apply, (refund, cancel, cancel))
    assert first != second == third
    assert [job.numbering for job in table.claim(table.join("settle"), 9).jobs] == [refund.numbering, cancel.numbering]


def test_a_unique_job_that_is_not_merged_needs_room():
    table, unique = Table(jobs=1), EnqueueOptions(is_unique=True)
    table.enqueue(options=unique, numbering=b"corrupt")
    with pytest.raises(StoreFull):
        table.enqueue(options=unique, numbering=b"other")


def test_a_job_keeps_its_numbering_when_it_is_retried_by_hand():
    table = Table()
    job, worker = table.enqueue(numbering=b"kept", options=EnqueueOptions(key="ann")), table.join()
    table.apply(CancelJob(job))
    table.apply(RetryJob(job))
    assert table.claim(worker).jobs[0].numbering == b"kept"


def test_a_result_does_not_inherit_the_numbering_of_the_arguments():
    table = Table()
    job, worker = table.enqueue(numbering=b"arguments"), table.join()
    table.claim(worker)
    table.claim(worker, 0, done(job))
    assert table.job(job).numbering == b""


def test_a_numbering_counts_for_the_bytes_of_jobs():
    table = Table(size_bytes=3 * (len(NO_ARGUMENTS) + 10) - 1)
    with pytest.raises(StoreFull):
        table.apply(EnqueueMany("task", "default", [NO_ARGUMENTS] * 3, numbering=bytes(10)))
    table.apply(EnqueueMany("task", "default", [NO_ARGUMENTS] * 2, numbering=bytes(10)))
    with pytest.raises(StoreFull):
        table.enqueue(numbering=bytes(10))


def test_a_numbering_counts_for_the_size_of_a_claim():
    table = Table()
    table.apply(EnqueueMany("task", "default", [NO_ARGUMENTS] * 100, numbering=bytes(64 << 10)))
    assert len(table.claim(table.join(), 100).jobs) == 16


def test_an_earlier_cluster_version_drops_numberings():
    """Its members of release 2.0 do not see them, so they take no room either."""

    def run(numbering):
        table = Table(version=BEFORE, size_bytes=3)
        table.apply(EnqueueMany("task", "default", [NO_ARGUMENTS] * 2, numbering=numbering))
        table.enqueue(numbering=numbering)
        worker = table.join()
        table.claim(worker)
        table.claim(worker, 0, Outcome(1, 1, "succeeded", 60.0, b"\x01", numbering=numbering))
        return table.snapshot()

    assert run(b"numbering") == run(b"")


def test_a_job_without_a_numbering_is_claimed_with_the_fields_of_release_2_0():
    """The digest of results covers these bytes."""
    table = Table()
    table.enqueue()
    (job,) = table.apply(Claim(table.join(), 1, [], [], 1))[0]
    assert len(job) == ClaimedJob.__struct_fields__.index("numbering") == 12


class Settling(Raw):
    def __init__(self, actions=OLD):
        self.actions = actions

    def apply(self, command: bytes) -> bytes:
        for name in command.decode().split():
            taking(self.actions).enqueue(self.actions[name])
        return b""


def stored_jobs(replica):
    return list(replica.applier.state.built_in.jobs.index.jobs.values())


def test_a_job_of_a_command_has_its_numbering():
    replica = Replica(Settling())
    replica.call(b"CHARGE")
    assert stored_jobs(replica)[0].numbering == taking(OLD)._message((OLD.CHARGE,), {}).numbering != b""


@pytest.mark.parametrize("has_waited", [False, True])
def test_a_replay_with_an_appended_member_has_the_same_digest(has_waited):
    def digest_after_a_claim(actions):
        replica, lease = Replica(Settling(actions)), FIRST_CLIENT_LEASE + 1
        replica.call(b"CHARGE")
        replica.call(encode(AddWorker(lease, 15.0, "worker", [DeclaredTask("settle", "default")])), entries.StoreBatch)
        if has_waited:
            replica.run(entries.RunClaims([entries.WaitingClaim(lease, 1, 1)]))
        else:
            replica.call(encode(Claim(lease, 1, [], [], 1)), entries.StoreBatch)
        assert stored_jobs(replica)[0].state == "running"
        return replica.applier.state.results_digest

    assert digest_after_a_claim(OLD) == digest_after_a_claim(enum.Enum("Action", "REFUND CHARGE CANCEL"))


def test_the_jobs_of_a_command_need_no_room_for_numberings_under_an_earlier_cluster_version():
    replica = Replica(Settling(), BEFORE, size_bytes=2 * len(taking(OLD)._message((OLD.CHARGE,), {}).arguments))
    replica.call(b"CHARGE REFUND")
    assert [job.numbering for job in stored_jobs(replica)] == [b"", b""]


# --- with a worker ----------------------------------------------------------------------------------------------------


@pytest.fixture
def client(octopii_cluster, monkeypatch):
    """Return the client of one node with SQL. Postponements begin short."""
    monkeypatch.setattr(newer_jobs, "ROLLOUT_BACKOFF_SECONDS", 0.01)
    return octopii_cluster(sql.SqliteStateMachine, nodes=1).client


def enqueue_in_sql(client, settle, action):
    db = sql.connect(client)
    with db:
        job = db.enqueue(settle, action)
    db.close()
    return client.jobs.get(job.id)


WAYS = {
    "enqueue": lambda client, settle, action: client.enqueue(settle, action),
    "enqueue_many": lambda client, settle, action: client.enqueue_many(settle, [{"note": ""}, (action,)])[1],
    "sql": enqueue_in_sql,
}


@pytest.mark.slow_variants
@pytest.mark.parametrize("enqueue", WAYS.values(), ids=WAYS)
def test_a_renumbered_job_waits_for_a_worker_with_its_types(client, enqueue):
    job = enqueue(client, taking(OLD), OLD.CHARGE)
    with BlockingWorker(client, taking(INSERTED)):
        wait_until(lambda: job.info().postponements)
    with BlockingWorker(client, taking(OLD)):
        assert job.result(30) == "<Action.CHARGE: 2>"


@pytest.mark.slow
def test_a_renumbered_job_fails_at_the_limit(client, monkeypatch):
    monkeypatch.setattr(newer_jobs, "MAX_ROLLOUT_POSTPONEMENTS", 2)
    monkeypatch.setattr(newer_jobs, "MAX_ROLLOUT_SECONDS", -60)
    job = client.enqueue(taking(OLD), OLD.CHARGE)
    with BlockingWorker(client, taking(INSERTED)), pytest.raises(JobFailed, match=r"Action\.REFUND has the value 2"):
        job.result(30)


@pytest.mark.slow
def test_only_the_types_of_its_worker_can_read_a_renumbered_result(client):
    job = client.enqueue(taking(int, returns=INSERTED))
    with BlockingWorker(client, taking(int, returns=OLD)), pytest.raises(ResultNotKept, match=r"Action\.REFUND has"):
        job.result(30)
    assert client.jobs.get(job.id, taking(int, returns=OLD)).result(30) is OLD.CHARGE
