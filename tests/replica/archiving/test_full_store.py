"""A store that is full gets space from pruning, even after a gap, and loses no state of the retention."""

import random

import msgspec
import pytest

from octopii.replica.archiving import archiver, layout, uploader
from tests.replica.archiving.archived_cluster import SHORT_LOG, Archived, add_generations
from tests.replica.archiving.archives import MemoryStore, catch_up, list_spans, remove_proofs

RETENTION_SECONDS = 20.0
PRUNE_SECONDS = 2.0
SETTINGS = SHORT_LOG | {"archive_backlog_bytes": 0, "archive_retention": RETENTION_SECONDS}


@pytest.fixture(autouse=True)
def _frequent_prunings(monkeypatch):
    monkeypatch.setattr(archiver, "PRUNE_SECONDS", PRUNE_SECONDS)
    monkeypatch.setattr(uploader, "SURVEY_SECONDS", 2 * PRUNE_SECONDS)


def outgrow(archived, quota):
    """Limit the store, and write until the log no longer has the entries that the archive lacks."""
    archived.store.quota = quota
    index = archived.replica.archiver.report()["index"]
    while archived.replica.store.first_index() <= index + 5:
        archived.write(waits=False)
    archived.world.run(1.0)
    assert "quota" in archived.warnings["archive"]


def outlast_retention(archived):
    archived.world.run(RETENTION_SECONDS + 3 * PRUNE_SECONDS)


def restart(archived):
    node = archived.cluster.leader
    node.stop()
    node.start()


def test_a_full_store_with_a_gap_is_pruned_and_the_uploads_continue():
    """That needs no operator."""
    archived = Archived(members=1, **SETTINGS)
    add_generations(archived, 4)
    outgrow(archived, archived.store.size)
    outlast_retention(archived)
    catch_up(archived.cluster)
    assert archived.restored() == archived.names
    assert list(archived.warnings) == ["archive-gap"]


@pytest.mark.slow
def test_a_lower_retention_and_a_restart_make_space_in_a_full_store():
    """The manual advises that. The node can no longer compare the archive with its log."""
    archived = Archived(members=1, **SETTINGS | {"archive_retention": 86_400.0})
    add_generations(archived, 4)
    outgrow(archived, archived.store.size)
    node = archived.cluster.leader
    node.config = msgspec.structs.replace(node.config, archive_retention=1.0)
    restart(archived)
    catch_up(archived.cluster)
    assert archived.restored() == archived.names


@pytest.mark.slow
def test_a_store_that_stays_full_keeps_the_retention_and_then_its_newest_state():
    """No upload succeeds, however much is deleted."""
    archived = Archived(members=1, **SETTINGS)
    add_generations(archived, 3)
    files, names = dict(archived.store.files), archived.names
    outgrow(archived, 0)
    archived.world.run(3 * PRUNE_SECONDS)
    assert archived.store.files == files
    outlast_retention(archived)
    assert len(list_spans(archived.store)) == 1
    assert archived.restored() == names


@pytest.mark.slow
def test_a_generation_with_a_corrupt_file_does_not_replace_its_predecessor():
    """The predecessor is the newest generation that is whole."""
    archived = Archived(members=1, **SETTINGS)
    add_generations(archived, 3)
    archived.write()
    *_, whole, damaged = list_spans(archived.store)
    archived.store.files[damaged.files[-1].path_in(damaged.generation)] = b"corrupt"
    outgrow(archived, 0)
    outlast_retention(archived)
    assert list_spans(archived.store) == [whole, damaged]


@pytest.mark.slow
@pytest.mark.parametrize("is_trimmed", [False, True], ids=["contradicted", "too old to compare"])
def test_a_history_from_before_a_rollback_is_not_pruned_for_space(is_trimmed):
    """It has the newest generation, because the volumes that were put back have an earlier time."""
    archived = Archived(members=1, **SETTINGS)
    archived.write()
    volumes = archived.save_volumes()
    add_generations(archived, 3)
    files = dict(archived.store.files)
    if is_trimmed:
        archived.put_back(volumes)
        archived.cluster.wait_for_leader()
        catch_up(archived.cluster)
        outgrow(archived, 0)
        archived.write(40, waits=False)
        restart(archived)  # until then, the node knows the terms of the entries that it has trimmed
    else:
        archived.store.quota = 0
        archived.put_back(volumes)
    outlast_retention(archived)
    assert files.items() <= archived.store.files.items()


def roll_back_and_miss_entries(archived):
    """Leave two histories that are both too old to compare with the log. Return the files of the first one."""
    archived.write()
    volumes = archived.save_volumes()
    add_generations(archived, 3)
    files = dict(archived.store.files)
    archived.put_back(volumes)
    archived.cluster.wait_for_leader()
    catch_up(archived.cluster)
    outgrow(archived, 0)
    archived.write(40, waits=False)
    restart(archived)
    archived.store.quota = 1 << 30
    return files


@pytest.mark.slow
def test_a_history_from_before_a_rollback_is_not_continued_after_a_gap():
    """The leader would prune it as its own, although it has the only copy of the writes that were rolled back."""
    archived = Archived(members=1, **SETTINGS)
    files = roll_back_and_miss_entries(archived)
    (first,) = {path.partition("/")[0] for path in files}
    add_generations(archived, 2)
    outlast_retention(archived)
    add_generations(archived, 2)
    assert {path: data for path, data in archived.store.files.items() if path.startswith(f"{first}/")} == files


@pytest.mark.slow
def test_a_leader_finds_its_own_among_histories_that_end_before_its_log():
    archived = Archived(members=1, **SETTINGS)
    roll_back_and_miss_entries(archived)
    _, own = archived.store.list("")
    archived.write()
    assert archived.restored(store=archived.store.history(own)) == archived.names


@pytest.mark.slow
def test_a_new_history_keeps_its_name_until_its_snapshot_has_arrived():
    """Otherwise a snapshot whose upload outlasts the next survey would belong to a history that was given up."""
    archived = Archived(members=1, **SETTINGS)
    roll_back_and_miss_entries(archived)
    remove_proofs(archived.store)
    archived.store.quota = 0
    archived.cluster.wait_for_leader()
    names = set()
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(uploader, "HISTORY_SPREAD", 97)  # the simulated clock shows round numbers
        for _ in range(4):
            archived.world.run(uploader.SURVEY_SECONDS)
            names.add(archived.replica.archiver.report()["history"])
    assert len(names) == 1


@pytest.mark.slow
def test_a_contradicted_history_is_not_continued_once_it_is_too_old_to_compare():
    """The store is full, so the new history has no file yet when the log is trimmed."""
    archived = Archived(members=1, **SETTINGS)
    archived.write()
    volumes = archived.save_volumes()
    add_generations(archived, 3)
    restart(archived)  # the history then ends in the term that the leader reaches again after the rollback
    archived.cluster.wait_for_leader()
    last_index = archived.write()
    files = dict(archived.store.files)

    archived.store.quota = 0
    archived.put_back(volumes)
    while archived.replica.store.first_index() <= last_index + 40:
        archived.write(waits=False)
    archived.world.run(2 * uploader.SURVEY_SECONDS)

    archived.store.quota = 1 << 30
    add_generations(archived, 2)
    outlast_retention(archived)
    add_generations(archived, 2)
    assert files.items() <= archived.store.files.items()


class CheckedStore(MemoryStore):
    """It fails the test if a deletion takes the newest state, or one from the time `cutoff()` on."""

    deletions_while_full = 0

    def cutoff(self):
        return 0

    def _needed_entries(self, cutoff):
        (history,) = layout.list_histories(self)
        spans = [layout.list_files(self, each) for each in layout.list_generations(self, history)]
        whole = [each for each in spans if each.has_snapshot]
        times = [(file.time, file.last) for each in whole for file in each.files]
        times += [(each.generation.time, each.generation.index) for each in whole]
        first = max((index for time, index in times if time <= cutoff), default=0)
        return {index for each in whole for index in range(max(first, each.generation.index), each.last + 1)}

    def delete(self, directory):
        needed = self._needed_entries(self.cutoff())
        super().delete(directory)
        assert needed <= self._needed_entries(0)
        self.deletions_while_full += self.quota == 0


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(1, 4))
def test_pruning_keeps_the_retention_while_leaders_change_and_the_store_fills(seed, monkeypatch):
    """A leader that is paused goes on with its old survey, and with the pruning that it has begun."""
    monkeypatch.setattr(uploader, "GENERATION_FILES", 2)
    rng, store = random.Random(seed), CheckedStore()
    archived = Archived(seed, store, **SETTINGS | {"archive_retention": 8.0})
    cluster, world = archived.cluster, archived.world
    store.cutoff = lambda: max(node.replica.core.node.clock.utc for node in cluster.nodes.values()) // 10**6 - 8000
    for step in range(12):
        store.quota, store.delay = 0 if step % 4 > 1 else 1 << 30, rng.choice([0.02, 0.3])
        old = cluster.wait_for_leader()
        if is_deposed := rng.random() < 0.5:
            old.pause()
            cluster.wait_for_leader(among=tuple(cluster.nodes.keys() - {old.id}))
        for _ in range(4):
            archived.write(4, waits=False)
            world.run(rng.random())
        if is_deposed:
            old.resume()
        world.run(1.0)
    store.quota = 1 << 30
    archived.write()
    assert store.deletions_while_full
    assert archived.restored() == archived.names
