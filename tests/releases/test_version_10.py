"""What cluster version 10 stores and no query shows: the data of `programs_2_0.py`, from release 2.0 on."""

import pytest

from octopii.wire.entries import Effects, SwitchProgram
from tests.releases.programs_1_4 import Packages, installed_rates
from tests.releases.programs_2_0 import PROGRAMS, CinemaWithScripts, Club, PrecopiedScripts, ValueRules
from tests.releases.programs_upgraded import with_python_of
from tests.releases.stored import (
    CLUSTER_VERSIONS,
    ENDINGS,
    assert_agreement,
    logged,
    read_archive,
    ready_nodes,
    running,
    unpack,
)

RELEASES = [release for release, version in CLUSTER_VERSIONS.items() if version >= 10]

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("release", RELEASES)]


@pytest.mark.parametrize("name", ["sql-rules", "value-rules"])
def test_archive_has_every_value(tmp_path, release, name):
    """All nodes were killed. The random numbers need the secret from the archive."""
    values = unpack(release, name, "killed", tmp_path)
    assert read_archive(tmp_path, PROGRAMS[name]) == values


@pytest.mark.parametrize("ending", ENDINGS)
def test_precopy_runs_the_new_scripts_again(tmp_path, release, ending):
    """No snapshot has their effect, so the dates, the random numbers and the counter of the copy come from a replay."""
    values = unpack(release, "pre-copied-scripts", ending, tmp_path)
    newest_snapshot = max(int(path.name.split("-")[1]) for path in tmp_path.glob("node-?/snapshot-*"))
    assert newest_snapshot < logged(tmp_path / "node-2", Effects)[0].last

    with running(CinemaWithScripts, tmp_path, program="second", **PrecopiedScripts.settings) as cluster:
        assert [PrecopiedScripts.read(node) for node in ready_nodes(cluster)] == [values] * 3
        PrecopiedScripts.write(cluster.client, turn=4)
        assert_agreement(cluster)


@pytest.mark.parametrize("ending", ENDINGS)
def test_key_of_a_large_result_says_that_its_command_was_applied(tmp_path, release, ending):
    values = unpack(release, "value-rules", ending, tmp_path)
    with running(Club, tmp_path, **ValueRules.settings) as cluster:
        ValueRules.export_once(cluster.client, turn=1)
        assert ValueRules.read(cluster.client) == values


@pytest.mark.parametrize("ending", ENDINGS)
def test_a_replay_that_was_accepted_by_a_switch_keeps_its_values(tmp_path, release, ending):
    """The first charge was acknowledged as 10."""
    assert unpack(release, "accepted-switch", ending, tmp_path) == [20, 2]
    assert logged(tmp_path / "node-1", SwitchProgram)
    with (
        with_python_of(Packages),
        installed_rates(2) as tariff,
        running(tariff, tmp_path, **Packages.settings) as cluster,
    ):
        assert [node.call(tariff.show) for node in ready_nodes(cluster)] == [[20, 2]] * 3
        assert_agreement(cluster)
