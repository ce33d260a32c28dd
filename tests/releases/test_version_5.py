"""What cluster version 5 stores and no query shows: the data of `programs_1_4.py`, from release 1.4 on."""

import functools
import json

import pytest

from octopii import sql
from octopii.backup.export import apply_entries, newest_manifest
from octopii.backup.records import last_record
from octopii.machines import CompositeStateMachine
from octopii.replica.apply.work import RestoreWork
from octopii.replica.disk.checkpoint import decode_checkpoint
from octopii.testing.cluster import LocalCluster
from octopii.walrus.inspect import ReadOnlyLog
from octopii.wire.entries import Effects, ResultChecks, SetHold, SetPrecopy, SwitchProgram
from tests.cli.processes import invoke
from tests.releases.programs_1_4 import (
    AcceptedReplay,
    Halted,
    Packages,
    PartsAndPatterns,
    Precopy,
    Till,
    installed_rates,
)
from tests.releases.programs_upgraded import with_python_of
from tests.releases.stored import (
    CLUSTER_VERSIONS,
    ENDINGS,
    assert_agreement,
    create_applier,
    load_state,
    logged,
    ready_nodes,
    running,
    unpack,
    whole_log,
)
from tests.support.waiting import wait_until

RELEASES = [release for release, version in CLUSTER_VERSIONS.items() if version >= 5]

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("release", RELEASES)]


@pytest.mark.parametrize("member", ["node-1", "node-3"], ids=["log", "snapshot"])
def test_the_result_checks_are_kept(tmp_path, release, member):
    """The cluster had chosen the strictest ones."""
    unpack(release, "parts-and-patterns", "stopped", tmp_path)
    assert load_state(PartsAndPatterns.create, tmp_path / member).receipts.state.checks is ResultChecks.VERDICTS


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_switch_of_packages_keeps_the_results_of_both(tmp_path, release, ending):
    """The nodes derive the stored name from the second set of packages, so they need no further deploy."""
    assert unpack(release, "packages", ending, tmp_path) == [10, 20]
    (switch,) = logged(tmp_path / "node-2", SwitchProgram)
    with (
        with_python_of(Packages),
        installed_rates(2) as tariff,
        running(tariff, tmp_path, **Packages.settings) as cluster,
    ):
        cluster.client.call(tariff.charge, 1)
        for node in ready_nodes(cluster):
            assert node.call(tariff.show) == [10, 20, 2]
            assert node.status["deploy"]["active_program"] == switch.program
        assert_agreement(cluster)


@pytest.mark.parametrize("source", ["node-2", "archive"])
def test_an_export_needs_the_stored_packages(tmp_path, release, source):
    """A receipt contradicts the wrong version, and the error names the one that gives every value."""
    values = unpack(release, "packages", "killed", tmp_path)
    export = ["snapshot", "export", tmp_path / source, tmp_path / "backup", "--state-machine", "sample_tariff:Tariff"]
    with with_python_of(Packages), installed_rates(1):
        refused = invoke(*export)
    assert refused.returncode != 0
    assert b"sample-rates==2 (here: sample-rates==1)" in refused.stderr

    with with_python_of(Packages), installed_rates(2) as tariff:
        assert invoke(*export).returncode == 0
        with running(tariff, tmp_path / "restored", nodes=1, backup=tmp_path / "backup") as cluster:
            assert cluster.leader.call(tariff.show) == values


@pytest.mark.parametrize("ending", ENDINGS)
def test_an_accepted_replay_keeps_its_values(tmp_path, release, ending):
    """The first charge was acknowledged as 10."""
    assert unpack(release, "accepted-replay", ending, tmp_path) == [20, 2]
    with installed_rates(2) as tariff, running(tariff, tmp_path, **AcceptedReplay.settings) as cluster:
        assert [node.call(tariff.show) for node in ready_nodes(cluster)] == [[20, 2]] * 3
        assert_agreement(cluster)


def test_an_accepted_replay_voids_the_earlier_receipt(tmp_path, release):
    """The whole log leads to the same entry of acceptance as a snapshot."""
    unpack(release, "accepted-replay", "stopped", tmp_path)
    member = next(each for each in tmp_path.glob("node-?") if whole_log(each)[0].index == 1)
    with installed_rates(2) as tariff:
        applier = create_applier(tariff)
        saved = load_state(tariff, member)
    contradictions = []
    for entry in whole_log(member):
        apply_entries(applier, [entry])
        contradictions.append(applier.state.receipts.contradiction)
    assert any(contradictions)
    assert not contradictions[-1]
    assert applier.state.receipts.state.accepted_at == saved.receipts.state.accepted_at > 0


def test_an_archive_remembers_that_its_cluster_has_moved(tmp_path, release):
    """It has the accepted state."""
    values = unpack(release, "accepted-replay", "killed", tmp_path)
    with installed_rates(2):
        shown = invoke("state", tmp_path / "archive", "--state-machine", "sample_tariff:Tariff")
    assert b"continued at other addresses" in shown.stderr
    assert json.loads(shown.stdout) == {"charges": values}


@pytest.mark.parametrize("ending", ENDINGS)
def test_halted_nodes_recover_with_the_leaders_package(tmp_path, release, ending):
    """Their checkpoints say that they have differed from a receipt."""
    assert unpack(release, "halted", ending, tmp_path) == [10]
    with ReadOnlyLog(str(tmp_path / "node-2")) as log:
        assert last_record(log, "checkpoint", decode_checkpoint).contradicted_at > 0
    with installed_rates(1) as tariff, running(tariff, tmp_path, **Halted.settings) as cluster:
        assert [node.call(tariff.show) for node in ready_nodes(cluster)] == [[10]] * 3
        assert_agreement(cluster)


def restore_first_program(member):
    """Return the result of restoring a member's newest snapshot."""
    with ReadOnlyLog(str(member)) as log:
        manifest = newest_manifest(log)
    payload = max(member.glob("snapshot-*")).read_bytes()
    return create_applier(lambda: Precopy.create("first")).run(RestoreWork(manifest, memoryview(payload)))


def test_a_snapshot_has_the_digest_of_its_state(tmp_path, release, monkeypatch):
    """A restore finds the same digest, and would notice a different one."""
    unpack(release, "pre-copying", "stopped", tmp_path)
    assert not restore_first_program(tmp_path / "node-1").has_other_digest
    monkeypatch.setattr(Till, "digest", lambda _: b"different")
    assert restore_first_program(tmp_path / "node-1").has_other_digest


def test_a_snapshot_has_the_precopy_in_progress(tmp_path, release):
    """The leader took it when it stopped."""
    unpack(release, "pre-copying", "stopped", tmp_path)
    restored = restore_first_program(tmp_path / "node-1")
    precopy = restored.standing.precopy
    assert (precopy.program, precopy.term, precopy.attempts) == ("second", restored.manifest.term, 1)


def assert_precopy_values(cluster, values, program):
    """A repeated sale gets the result from the time of the pre-copy, and changes nothing."""
    assert Precopy.sell_once(cluster.client, turn=2) == "first 2"
    for node in ready_nodes(cluster):
        assert Precopy.read(node) == values
    assert Precopy.sell_once(cluster.client, turn=4) == f"{program} 4"
    assert_agreement(cluster)


class HalfDeployed(LocalCluster):
    """Node 1 runs the first program, and the others run the second."""

    def restart(self, *node_ids):
        for node_id in node_ids or self.addresses:
            program = "first" if node_id == 1 else "second"
            self._state_machine = functools.partial(Precopy.create, program)
            self._settings["program"] = program
            super().restart(node_id)


def running_program(program, directory):
    return running(functools.partial(Precopy.create, program), directory, **Precopy.settings, program=program)


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_precopy_in_progress_is_taken_back(tmp_path, release, ending):
    """All nodes return to the first program."""
    values = unpack(release, "pre-copying", ending, tmp_path)
    kinds = {type(item) for item in logged(tmp_path / "node-1", SetPrecopy | Effects | SetHold)}
    assert kinds == {SetPrecopy, Effects}
    with running_program("first", tmp_path) as cluster:
        assert_precopy_values(cluster, values, "first")


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_precopy_in_progress_leads_to_the_switch(tmp_path, release, ending):
    """Each node starts with the program that it had."""
    values = unpack(release, "pre-copying", ending, tmp_path)
    with running(None, tmp_path, cluster_class=HalfDeployed, **Precopy.settings) as cluster:
        wait_until(lambda: cluster.nodes[2].status["deploy"]["active_program"] == "second")
        assert_precopy_values(cluster, values, "second")


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_completed_precopy_is_replayed_from_its_effects(tmp_path, release, ending):
    """No snapshot has the second sale, and no node has the code that made it."""
    values = unpack(release, "pre-copied", ending, tmp_path)
    assert values["sales"] == ["first 1", "first 2", "second 3"]
    first, *_, last = logged(tmp_path / "node-2", Effects)
    assert len(last.piece) < last.size
    assert max(int(path.name.split("-")[1]) for path in tmp_path.glob("node-?/snapshot-*")) < first.last
    with running_program("second", tmp_path) as cluster:
        assert_precopy_values(cluster, values, "second")


class Renamed(CompositeStateMachine):
    def __init__(self):
        super().__init__({"till": Till, "books": sql.SqliteStateMachine})


def test_an_export_warns_if_it_cannot_follow_the_precopy(tmp_path, release):
    """With `--accept-replay`, it runs the commands of the first program again instead."""
    unpack(release, "pre-copied", "killed", tmp_path)
    options = ["--state-machine", f"{__name__}:Renamed", "--renamed-from", "CompositeStateMachine", "--accept-replay"]
    ran = invoke("snapshot", "export", tmp_path / "node-2", tmp_path / "backup", *options)
    assert ran.returncode == 0, ran.stderr
    assert b"warning: this state may differ from what was acknowledged during a deploy" in ran.stderr
