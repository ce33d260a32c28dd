"""The leader deletes what `archive_retention` no longer needs, and nothing because of a moment of wrong time."""

import pytest

from octopii.archive.catalog import Catalog
from octopii.replica.archiving import uploader
from tests.replica.archiving.test_uploads import Archived

DAY = 86_400.0
PRUNE_SECONDS = 6.0


@pytest.fixture
def archived(monkeypatch):
    """A single node whose archive has several generations."""
    monkeypatch.setattr(uploader, "PRUNE_SECONDS", PRUNE_SECONDS)
    monkeypatch.setattr(uploader, "SURVEY_SECONDS", PRUNE_SECONDS)
    made = Archived(members=1, compact_interval=600.0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(uploader, "GENERATION_FILES", 1)
        while len(made.store.named("snapshot")) < 3:
            made.write()
    return made


@pytest.mark.parametrize("moment", ["boot", 0, 2, 4])
def test_a_clock_that_is_a_month_ahead_for_some_seconds_deletes_nothing(archived, moment):
    """It may be wrong from the boot on, or at the moment when the leader prunes. Replicated time stays ahead."""
    node, files = archived.cluster.leader, set(archived.store.files)
    if moment == "boot":
        node.stop()
        node.wall_offset = 30 * DAY
        node.start()
    else:
        archived.world.run(moment)
        node.wall_offset = 30 * DAY
    index, names = archived.write(), archived.names
    archived.world.run(3.0)
    node.wall_offset = 0.0
    archived.world.run(2 * PRUNE_SECONDS)
    node.stop()
    node.start()
    archived.write()
    archived.world.run(2 * PRUNE_SECONDS)
    assert files <= archived.store.files.keys()
    assert "give --until the index" in node.replica.status.warnings.find()["clock"]
    assert archived.restored(index) == names


def test_a_date_that_lasts_is_believed(archived):
    """The cluster may have been switched off for a month."""
    newest = Catalog(archived.store).spans[-1].generation
    archived.cluster.leader.wall_offset = 30 * DAY
    archived.world.run(2 * PRUNE_SECONDS + 1)
    assert Catalog(archived.store).spans[0].generation >= newest
