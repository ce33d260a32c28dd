"""What cluster version 5 stores and no query shows: the data of `programs_1_4.py`, from release 1.4 on."""

import functools

import pytest

from octopii.testing.cluster import LocalCluster
from octopii.wire.entries import AcceptReplay, Effects, ResultChecks, SetHold, SetPrecopy, SwitchProgram
from tests.cli.processes import invoke
from tests.releases.programs_1_4 import AcceptedReplay, Packages, PartsAndPatterns, Precopy, installed_rates
from tests.releases.programs_upgraded import with_python_of
from tests.releases.stored import CLUSTER_VERSIONS, ENDINGS, assert_agreement, load_state, logged, running, unpack
from tests.waiting import wait_until

RELEASES = [release for release, version in CLUSTER_VERSIONS.items() if version >= 5]

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("release", RELEASES)]


def ready_nodes(cluster):
    wait_until(lambda: not any(node.status["not_ready"] for node in cluster.nodes.values()))
    return cluster.nodes.values()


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
def test_an_accepted_replay_stays_accepted(tmp_path, release, ending):
    """The receipt for the first charge, which was 10, halts no node."""
    assert unpack(release, "accepted-replay", ending, tmp_path) == [20, 2]
    assert any(logged(member, AcceptReplay) for member in tmp_path.glob("node-?"))
    with installed_rates(2) as tariff, running(tariff, tmp_path, **AcceptedReplay.settings) as cluster:
        assert [node.call(tariff.show) for node in ready_nodes(cluster)] == [[20, 2]] * 3
        assert_agreement(cluster)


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
    first_record = logged(tmp_path / "node-2", Effects)[0]
    assert max(int(path.name.split("-")[1]) for path in tmp_path.glob("node-?/snapshot-*")) < first_record.last
    with running_program("second", tmp_path) as cluster:
        assert_precopy_values(cluster, values, "second")
