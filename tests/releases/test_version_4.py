"""What cluster version 4 stores and no query shows: the data of `programs_1_3.py`, from release 1.3 on."""

import contextlib

import pytest

from octopii import BlockingWorker, current_job, sql, task
from octopii.backup.export import apply_entries
from octopii.store.snapshot import decode_snapshot
from octopii.wire.entries import ActivateClusterVersion, NameProgram, SetHold, SwitchProgram
from tests.releases.meter import Meter
from tests.releases.programs import ROUNDS
from tests.releases.programs_1_3 import JobOrder, Switching
from tests.releases.programs_upgraded import UpgradedSql
from tests.releases.stored import (
    CLUSTER_VERSIONS,
    ENDINGS,
    assert_agreement,
    create_applier,
    load_state,
    logged,
    running,
    unpack,
    whole_log,
)
from tests.support.waiting import wait_until

RELEASES = [release for release, version in CLUSTER_VERSIONS.items() if version >= 4]

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("release", RELEASES)]


def test_one_log_has_the_entries_of_three_releases(tmp_path, release):
    """It names the program, and then adds the packages to the name."""
    values = unpack(release, "upgraded-class", "stopped", tmp_path)
    assert values["readings"][:2] == ["1.1.0/0", "1.2.0/0"]
    assert values["readings"].count("inspection") == ROUNDS  # the command of 1.2 has failed
    versions = [item.version for item in logged(tmp_path / "node-1", ActivateClusterVersion)]
    assert sorted(set(versions)) == [2, 3, CLUSTER_VERSIONS[release]]
    named, renamed = logged(tmp_path / "node-1", NameProgram)
    assert (renamed.replaces, renamed.program.rpartition("-pkg")[0]) == (named.program, named.program)
    applier = create_applier(Meter)
    apply_entries(applier, whole_log(tmp_path / "node-1"))
    assert applier.state.gate.standing.active.name == renamed.program
    assert list(applier.state.state_machine.readings) == values["readings"]


@pytest.mark.parametrize("ending", ENDINGS)
def test_returned_jobs_still_run_first(tmp_path, release, ending):
    """A job has used an attempt unless its worker said that it had not begun."""
    unpack(release, "job-order", ending, tmp_path)
    started = []
    with running(JobOrder.create, tmp_path) as cluster:
        for queue, attempt in [("interrupted", 2), ("orphaned", 2), ("unbegun", 1)]:
            first, second = sorted(job.id for job in cluster.client.jobs.list(queue=queue))
            note = task(name=queue, queue=queue)(lambda: started.append((current_job().id, current_job().attempt)))
            with BlockingWorker(cluster.client, note, concurrency=1):
                wait_until(lambda: len(started) == 2)
            assert started == [(first, attempt), (second, 1)]
            started.clear()


@pytest.mark.parametrize("member", ["node-1", "node-3"], ids=["log", "snapshot"])
def test_a_running_job_remembers_its_place(tmp_path, release, member):
    """It would return there if the lease of its worker ended."""
    unpack(release, "job-order", "stopped", tmp_path)
    state = load_state(JobOrder.create, tmp_path / member)
    jobs = decode_snapshot(memoryview(b"".join(state.built_in.snapshot()()))).jobs
    first, second = sorted((job for job in jobs if job.task == "running"), key=lambda job: job.id)
    assert (first.state, second.state) == ("running", "queued")
    assert 0 < first.at <= second.at


def test_each_constraint_keeps_its_rules_for_patterns(tmp_path, release):
    """For RE2, "é" is not a word character."""
    unpack(release, "upgraded-sql", "stopped", tmp_path)
    with (
        running(UpgradedSql.create, tmp_path) as cluster,
        contextlib.closing(sql.connect(cluster.leader.address, autocommit=True)) as db,
    ):
        assert db.execute("INSERT INTO people VALUES ('zoé')").rowcount == 1
        for refused in ("people VALUES ('two words')", "words VALUES ('zoé')"):
            with pytest.raises(sql.IntegrityError):
                db.execute(f"INSERT INTO {refused}")


@pytest.mark.parametrize("program", ["first", "second"])
@pytest.mark.parametrize("ending", ENDINGS)
def test_a_switch_in_progress_ends(tmp_path, release, ending, program):
    """The deploy is completed or taken back, with every value."""
    values = unpack(release, "switching", ending, tmp_path)
    for standby in ("node-2", "node-3"):
        (hold,) = logged(tmp_path / standby, SetHold | SwitchProgram)
        assert (type(hold), hold.program) == (SetHold, "second")
    with running(Switching.create, tmp_path, **Switching.settings, program=program) as cluster:
        cluster.client.call(Meter.record, "new")
        for node in cluster.nodes.values():
            wait_until(lambda node=node: not node.status["not_ready"])
            assert Switching.read(node) == values | {"readings": [*values["readings"], "new"]}
            assert node.status["deploy"]["active_program"] == program
        assert_agreement(cluster)
