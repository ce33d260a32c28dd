"""What cluster version 9 stores and no query shows: the data of `programs_1_8.py`, from release 1.8 on."""

import pytest

from octopii.wire.entries import Effects
from tests.releases.programs_1_8 import PROGRAMS, EditedShop, PrecopyWithTables, read_shop, sell_seats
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

RELEASES = [release for release, version in CLUSTER_VERSIONS.items() if version >= 9]

pytestmark = [pytest.mark.integration, pytest.mark.parametrize("release", RELEASES)]


@pytest.mark.parametrize("name", ["tables", "new-script"])
def test_archive_has_the_fields_rows_and_jobs(tmp_path, release, name):
    """All nodes were killed, and the archive alone gives every value."""
    values = unpack(release, name, "killed", tmp_path)
    assert read_archive(tmp_path, PROGRAMS[name]) == values


@pytest.mark.parametrize("ending", ENDINGS)
def test_precopy_replays_the_statements_of_commands(tmp_path, release, ending):
    """No snapshot has the second round, and no node has the code that ran it."""
    values = unpack(release, "pre-copied-tables", ending, tmp_path)
    assert values["sales"][2:] == ["first A2", "first B2", "second A3", "second B3"]
    newest_snapshot = max(int(path.name.split("-")[1]) for path in tmp_path.glob("node-?/snapshot-*"))
    assert newest_snapshot < logged(tmp_path / "node-2", Effects)[0].last

    with running(EditedShop, tmp_path, program="second", **PrecopyWithTables.settings) as cluster:
        assert [read_shop(node) for node in ready_nodes(cluster)] == [values] * 3
        sell_seats(cluster.client, turn=4)
        assert_agreement(cluster)
