"""The leader deletes what `archive_retention` no longer needs, and nothing because of a moment of wrong time."""

import re

import pytest

from octopii.replica.archiving import archiver, uploader
from tests.replica.archiving.archived_cluster import Archived
from tests.replica.archiving.archives import list_spans

DAY = 86_400.0
PRUNE_SECONDS = 6.0


@pytest.fixture
def archived(monkeypatch):
    """A single node whose archive has several generations."""
    monkeypatch.setattr(archiver, "PRUNE_SECONDS", PRUNE_SECONDS)
    monkeypatch.setattr(uploader, "SURVEY_SECONDS", PRUNE_SECONDS)
    made = Archived(members=1, compact_interval=600.0)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(uploader, "GENERATION_FILES", 1)
        while len(made.store.named("snapshot")) < 3:
            made.write()
    return made


@pytest.mark.slow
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
    assert re.search("30 days ahead.*keeps growing.*--until the index", node.replica.status.warnings.find()["clock"])
    assert archived.restored(index) == names


def test_a_date_that_lasts_is_believed(archived):
    """The cluster may have been switched off for a month."""
    newest = list_spans(archived.store)[-1].generation
    archived.cluster.leader.wall_offset = 30 * DAY
    archived.world.run(2 * PRUNE_SECONDS + 1)
    assert list_spans(archived.store)[0].generation >= newest


def run_briefly(archived, days):
    """Start the node on each of these days, for much less than `PRUNE_SECONDS`."""
    node = archived.cluster.leader
    for day in days:
        node.stop()
        node.wall_offset = day * DAY
        node.start()
        archived.write(2)
        archived.world.run(1.0)


@pytest.mark.slow
def test_a_process_that_runs_briefly_each_day_prunes():
    """The generations show that the days have passed. The states of the last week stay."""
    archived = Archived(members=1)
    run_briefly(archived, range(1, 15))
    assert 8 <= len(archived.store.named("snapshot")) <= 10


@pytest.mark.slow
def test_several_starts_with_a_wrong_clock_delete_nothing():
    """The oldest state is six days old, and the clock jumps by a month."""
    archived = Archived(members=1)
    run_briefly(archived, range(1, 7))
    files = set(archived.store.files)
    run_briefly(archived, [36] * 4)
    assert files <= archived.store.files.keys()


@pytest.mark.slow
def test_frequent_elections_do_not_put_off_the_pruning(monkeypatch):
    """No term is as long as `PRUNE_SECONDS`."""
    monkeypatch.setattr(archiver, "PRUNE_SECONDS", PRUNE_SECONDS)
    archived = Archived(archive_retention=1.0)
    archived.write()
    (first,) = archived.store.named("snapshot")
    for _ in range(12):
        archived.write()
        archived.world.run(2.0)
        archived.cluster.leader.enter(lambda: archived.replica.cluster.transfer.transfer("the test wants it"))
    assert first not in archived.store.files
