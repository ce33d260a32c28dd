"""A cluster and a copy of its volumes share an archive. Each has its own world, which runs only when used."""

import re

import pytest

from octopii.errors import ConfigError
from octopii.replica.archiving import uploader
from tests.replica.archiving.archived_cluster import SHORT_LOG, Archived, add_generations
from tests.replica.archiving.archives import attach, catch_up

SURVEY_SECONDS = 15.0

any_terms = pytest.mark.parametrize("has_same_term", [True, False])


@pytest.fixture(autouse=True)
def _frequent_surveys(monkeypatch):
    monkeypatch.setattr(uploader, "SURVEY_SECONDS", SURVEY_SECONDS)


def original_and_copy(*, has_same_term=True, **settings):
    """Return two clusters of one node. They have the same term if the original has restarted too."""
    original = Archived(members=1, **settings)
    original.write()
    volumes = original.save_volumes()
    if has_same_term:
        original.put_back(volumes)
        catch_up(original.cluster)

    copy = Archived(members=1, **settings)
    copy.write(2)  # so that its next commands differ from those of the original
    copy.world.run(original.world.now)
    node = copy.cluster.leader
    node.kill()
    copy.store = attach(copy.cluster, original.store)
    copy.put_back({node: volumes[original.cluster.leader]})
    catch_up(copy.cluster)
    assert (copy.replica.raft.term == original.replica.raft.term) == has_same_term
    return original, copy


def remove(store, paths):
    for path in paths:
        del store.files[path]


def survey(archived):
    archived.world.run(SURVEY_SECONDS + 5)


def assert_has_own_history(archived):
    """The warning names a history, which has the state of this cluster."""
    (name,) = re.findall(r"continues with the history ([\w.]+)", archived.warnings["archive-gap"])
    assert archived.restored(None, archived.store.history(name)) == archived.names
    with pytest.raises(ConfigError, match="histories"):
        archived.restored()


@pytest.mark.slow
@pytest.mark.parametrize("settings", [{}, SHORT_LOG])
def test_a_leader_notices_a_file_that_its_own_files_have_overtaken(settings):
    """It needs no entries of its log for that."""
    original, copy = original_and_copy(**settings)
    copy.write()
    original.write(30, waits=False)
    survey(original)
    assert_has_own_history(original)


@pytest.mark.slow
def test_a_leader_notices_a_file_in_a_generation_that_it_has_left():
    """A busy cluster can begin several generations between two surveys."""
    original, copy = original_and_copy()
    copy.write()
    add_generations(original, 4)
    survey(original)
    assert_has_own_history(original)


def test_a_new_leader_notices_a_file_that_its_predecessor_has_missed():
    """The predecessor has ended before its next survey."""
    original, copy = original_and_copy()
    copy.write()
    original.write(5)
    original.put_back(original.save_volumes())
    survey(original)
    assert_has_own_history(original)


@pytest.mark.slow
@any_terms
def test_a_leader_notices_a_snapshot_that_it_has_not_uploaded(has_same_term):
    """A copy with other code begins with a snapshot, which the next leader of the original would continue."""
    original, copy = original_and_copy(has_same_term=has_same_term)
    add_generations(copy, 1)
    remove(copy.store, [path for path in copy.store.named(".log") if f"-{copy.replica.raft.term}-2" in path[-30:]])
    survey(original)
    assert_has_own_history(original)


@pytest.mark.slow
def test_two_running_clusters_settle_in_separate_histories():
    """Neither begins further histories."""
    clusters = original_and_copy()
    for _ in range(3):
        for each in clusters:
            each.write(3)
        for each in clusters:
            survey(each)
    assert len(clusters[0].store.list("")) == 3
    for each in clusters:
        assert_has_own_history(each)


@pytest.mark.slow
def test_two_clusters_that_choose_the_same_new_history_end_with_one_each():
    """The common one may have two versions of an entry, so both leave it, and they do not meet again."""
    clusters = original_and_copy()
    for each, count in zip(clusters, (3, 6), strict=True):
        each.write(count)
    store = clusters[0].store
    store.broken = {"write"}  # so that neither sees the choice of the other
    for each in clusters:
        each.world.run_until(lambda each=each: each.replica.archiver.report()["history"].endswith(".2"))
    store.broken = set()
    for each in clusters:
        catch_up(each.cluster)
    for each in clusters:
        each.write(12)
    for each in clusters:
        survey(each)
    for each in clusters:
        assert_has_own_history(each)


def test_uploads_go_on_if_the_files_of_an_earlier_generation_cannot_be_read():
    """They overlap after lost replies, and have moved to cold storage since."""
    archived = Archived(members=1)
    archived.write()
    archived.store.loses_replies = True
    for _ in range(3):
        archived.write(waits=False)
        archived.world.run(2.5)
    archived.store.loses_replies = False
    archived.write()
    add_generations(archived, 1)
    read = archived.store.read
    newest = archived.store.named("snapshot")[-1].removesuffix("snapshot")

    def read_if_recent(path):
        if not path.startswith(newest):
            raise OSError("the object is in cold storage")
        return read(path)

    archived.store.read = read_if_recent
    archived.put_back(archived.save_volumes())
    archived.write()
    assert archived.restored() == archived.names


def test_a_leader_knows_its_generations_after_a_break_within_its_term():
    """A node that refuses calls for a while gets a new uploader."""
    archived = Archived(members=1)
    add_generations(archived, 2)
    archived.replica.archiver._uploader.finish(0)
    survey(archived)
    assert not archived.warnings


@pytest.mark.slow
def test_a_survey_does_not_download_the_same_overlapping_files_again():
    """Lost replies can leave many of them."""
    archived = Archived(members=1)
    archived.write()
    archived.store.loses_replies = True
    for _ in range(5):
        archived.write(waits=False)
        archived.world.run(2.5)
    archived.store.loses_replies = False
    overlapping = set(archived.store.named(".log"))
    archived.write()
    survey(archived)

    read, paths = archived.store.read, []
    archived.store.read = lambda path: paths.append(path) or read(path)
    survey(archived)
    assert paths
    assert overlapping.isdisjoint(paths)


@pytest.mark.slow
@any_terms
@pytest.mark.parametrize("writes", [1, 40])
def test_a_restore_refuses_the_generations_of_a_copy(has_same_term, writes):
    """The original is lost before its next survey. Either of the two may have more entries."""
    original, copy = original_and_copy(has_same_term=has_same_term)
    add_generations(copy, 6)
    original.write(writes)
    for until in (None, copy.write()):
        with pytest.raises(ConfigError, match="contradict each other"):
            original.restored(until)


@pytest.mark.slow
def test_a_restore_refuses_a_copy_that_has_shared_no_generation():
    """The names of the files do not show that, because the terms are equal."""
    original, copy = original_and_copy()
    shared = original.store.named("snapshot")[0].removesuffix("snapshot")
    remove(copy.store, [path for path in add_generations(copy, 1) if path.startswith(shared)])
    original.write(15)
    with pytest.raises(ConfigError, match="contradict each other"):
        original.restored()


@pytest.mark.slow
def test_the_refusal_names_a_state_from_before_the_copy():
    """That state is restored without any change to the archive."""
    original, copy = original_and_copy()
    shared = original.names
    add_generations(copy, 3)
    original.write()
    with pytest.raises(ConfigError) as refusal:
        original.restored()
    (until,) = re.findall(r"--until (\d+)", str(refusal.value))
    assert original.restored(int(until)) == shared


@pytest.mark.slow
def test_the_refusal_ends_when_the_files_of_the_copy_are_moved_away():
    """The archive then has the newest state of the original."""
    original, copy = original_and_copy()
    files = add_generations(copy, 3)
    original.write()
    with pytest.raises(ConfigError, match="move away"):
        original.restored()
    remove(original.store, files)
    assert original.restored() == original.names


@pytest.mark.slow
def test_a_restore_does_not_need_the_files_of_earlier_generations():
    """The leader may be deleting them, or the bucket has put them into cold storage."""
    original, copy = original_and_copy()
    copy.write()
    add_generations(original, 2)
    read, newest = original.store.read, original.store.named("snapshot")[-1].removesuffix("snapshot")

    def read_newest(path):
        if not path.startswith(newest):
            raise OSError("it is in cold storage")
        return read(path)

    original.store.read = read_newest
    assert original.restored() == original.names
