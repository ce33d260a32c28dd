"""A leader continues a history that its log cannot show only if that is known to be its own."""

import re

import pytest

from octopii.base.durability import NoFsync, SyncEach
from octopii.replica.archiving import layout, uploader
from octopii.replica.archiving.proofs import NO_PROOF, Match, check_proof
from octopii.replica.cluster.histories import find_last_write
from octopii.wire.handshake import CommitPoint, TermRange
from octopii.wire.requests import TransferLeader
from tests.replica.archiving.archived_cluster import SHORT_LOG, Archived, add_generations
from tests.replica.archiving.archives import catch_up, list_spans, remove_proofs

SETTINGS = SHORT_LOG | {"archive_backlog_bytes": 0}

TERMS = [
    TermRange(1, 1, 1, start=1),
    TermRange(2, 2, 2, start=2),
    TermRange(3, 3, 9, start=3, checksum=7),
    TermRange(4, 10, 10, start=10),
    TermRange(5, 11, 15, start=11, checksum=8),
    TermRange(7, 30, 30),  # from a snapshot without terms
    TermRange(8, 31, 31, start=31),
]


def restart(archived):
    node = archived.cluster.wait_for_leader()
    node.stop()
    node.start()
    archived.cluster.wait_for_leader()


def end_with_log_file(archived):
    restart(archived)
    archived.write(3)


def end_with_snapshot(archived):
    """Let the archive end with a generation that has no log file."""
    end_with_log_file(archived)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(uploader, "GENERATION_FILES", 1)
        archived.world.run(1.0)
    assert not list_spans(archived.store)[-1].files


def end_with_election(archived):
    """Let the archive end with the empty entry of a term."""
    end_with_log_file(archived)
    restart(archived)
    catch_up(archived.cluster)
    span = list_spans(archived.store)[-1]
    assert not layout.read_log(archived.store, span.generation, span.files[-1]).entries[-1].data


any_end = pytest.mark.parametrize("end", [end_with_log_file, end_with_snapshot, end_with_election])


def begin_outage(archived):
    archived.store.broken = {"list", "read", "write", "delete"}


def miss_entries(archived):
    """Let the node trim the entries with which the archive ends, and restart, before the store works again."""
    last = max(int(each) for path in archived.store.files for each in re.findall(r"\b[0-9]{16}\b", path))
    begin_outage(archived)
    while archived.replica.store.first_index() <= last + 1:
        archived.write(waits=False)
    for _ in range(2):
        restart(archived)
    archived.store.broken = set()


def rolled_back(end, settings=SETTINGS):
    """Return a node that has started from an earlier volume during an outage, and has the term of the lost writes."""
    archived = Archived(members=1, **settings)
    archived.write()
    volumes = archived.save_volumes()
    end(archived)
    begin_outage(archived)
    archived.put_back(volumes)
    return archived


def assert_leaves_history(archived):
    """The files stay as they are, and the warning names a history with the present state."""
    (first,) = archived.store.list("")
    files = archived.store.history(first).files
    archived.write()
    assert archived.store.history(first).files == files
    (name,) = re.findall(r"continues with the history ([\w.]+)", archived.warnings["archive-gap"])
    assert archived.restored(store=archived.store.history(name)) == archived.names


def assert_has_one_history(archived):
    archived.write()
    assert len(archived.store.list("")) == 1
    assert archived.restored() == archived.names


@pytest.mark.slow_variants
@any_end
def test_a_history_with_rolled_back_writes_is_left_alone_after_a_gap(end):
    archived = rolled_back(end)
    miss_entries(archived)
    assert_leaves_history(archived)


@pytest.mark.slow
def test_a_snapshot_with_rolled_back_writes_is_left_alone_although_the_log_has_its_term():
    archived = rolled_back(end_with_snapshot, settings={})
    archived.store.broken = set()
    snapshot = list_spans(archived.store)[-1].generation
    begin_outage(archived)
    while archived.replica.store.last_index() < snapshot.index:
        archived.write(waits=False)
    restart(archived)  # a leader knows the generations of its own term
    assert archived.replica.store.term(snapshot.index) == snapshot.term
    archived.store.broken = set()
    assert_leaves_history(archived)


@pytest.mark.slow
def test_a_history_is_left_alone_if_only_an_earlier_generation_has_the_rolled_back_writes():
    """They were uploaded while the snapshot of the newest generation was on its way."""
    archived = Archived(members=1, **SETTINGS)
    archived.write()
    end_with_snapshot(archived)
    volumes, store = archived.save_volumes(), archived.store
    *_, earlier, newest = (each.generation.path for each in list_spans(store))
    kept = set(store.files)
    archived.write(3)
    for path in store.files.keys() - kept:
        assert path.startswith(newest)
        store.files[path.replace(newest, earlier)] = store.files.pop(path)
    begin_outage(archived)
    archived.put_back(volumes)
    miss_entries(archived)
    assert_leaves_history(archived)


@pytest.mark.slow
def test_a_history_is_left_alone_if_the_file_with_the_rolled_back_writes_is_corrupt():
    """Its snapshot is from before the rollback, and proves nothing about the later files."""
    archived = rolled_back(end_with_log_file)
    miss_entries(archived)
    archived.store.files[archived.store.named(".log")[-1]] = b"corrupt"
    assert_leaves_history(archived)


@pytest.mark.slow
def test_a_history_without_proofs_is_left_alone_after_a_gap():
    archived = rolled_back(end_with_log_file)
    miss_entries(archived)
    remove_proofs(archived.store)
    assert_leaves_history(archived)
    assert "none of its histories is known to be this cluster's own" in archived.warnings["archive-gap"]


@pytest.mark.slow
@any_end
def test_a_history_without_proofs_continues_if_the_log_has_its_end(end):
    """That is the case in an upgrade."""
    archived = Archived(members=1)
    end(archived)
    remove_proofs(archived.store)
    restart(archived)
    assert_has_one_history(archived)


@pytest.mark.slow_variants
@any_end
@pytest.mark.parametrize("fsync_schedule", [SyncEach(), NoFsync()], ids=repr)
def test_an_outage_with_a_gap_leaves_one_history(end, fsync_schedule):
    archived = Archived(members=1, fsync_schedule=fsync_schedule, **SETTINGS)
    end(archived)
    miss_entries(archived)
    assert_has_one_history(archived)


@pytest.mark.slow
def test_a_leader_that_has_skipped_the_end_of_the_archive_with_a_snapshot_continues_it():
    archived = Archived(**SETTINGS)
    cluster = archived.cluster
    late = cluster.followers[0]
    late.stop()
    end_with_log_file(archived)
    begin_outage(archived)
    archived.write(30, waits=False)
    late.start()
    cluster.settle()
    assert late.replica.statistics.snapshots.installed
    cluster.reply(cluster.leader, TransferLeader(1, late.id))
    archived.world.run_until(lambda: cluster.leader is late)
    archived.store.broken = set()
    assert_has_one_history(archived)


@pytest.mark.slow
def test_a_history_without_proofs_continues_if_its_last_file_arrives_after_the_first_survey():
    """In an upgrade, the former leader is still uploading, and the new leader has a short log."""
    archived = Archived(members=1, **SETTINGS)
    archived.write()
    early = set(archived.store.files)
    archived.write(30)
    remove_proofs(archived.store)
    late = {path: archived.store.files.pop(path) for path in archived.store.files.keys() - early}
    node = archived.cluster.leader
    node.kill()
    node.start()
    archived.world.run_until(lambda: archived.replica.archiver.report()["history"])
    assert archived.replica.archiver.report()["history"].endswith(".2")
    archived.store.files |= late
    add_generations(archived, 1)
    assert len(archived.store.list("")) == 1
    assert not archived.warnings


def fail_reads(store, count):
    read, failures = store.read, iter(range(count))

    def read_or_fail(path):
        if next(failures, None) is not None:
            raise OSError("cannot read")
        return read(path)

    store.read = read_or_fail


@pytest.mark.slow
def test_a_failed_request_for_a_proof_causes_no_second_history():
    archived = Archived(members=1, **SETTINGS)
    end_with_snapshot(archived)
    miss_entries(archived)
    fail_reads(archived.store, 2)
    assert_has_one_history(archived)


@pytest.mark.slow
def test_uploads_go_on_if_the_last_snapshot_is_in_cold_storage():
    archived = Archived(members=1)
    end_with_snapshot(archived)
    fail_reads(archived.store, 10**9)
    restart(archived)
    archived.write()
    assert len(archived.store.list("")) == 1


@pytest.mark.parametrize(
    ("index", "expected"),
    [
        pytest.param(12, CommitPoint(12, 5, 11, 8), id="within a term"),
        pytest.param(11, CommitPoint(9, 3, 3, 7), id="after elections"),
        pytest.param(2, CommitPoint(1, 1, 1), id="before any write"),
        pytest.param(31, CommitPoint(30, 7), id="after a term with an unknown beginning"),
        pytest.param(20, NO_PROOF, id="an unknown entry"),
    ],
)
def test_a_proof_names_the_last_entry_that_may_have_a_write(index, expected):
    assert find_last_write(TERMS, index) == expected


@pytest.mark.parametrize(
    ("proof", "expected"),
    [
        (CommitPoint(12, 5, 11, 8), Match.AGREES),
        (CommitPoint(1, 1, 1), Match.AGREES),
        (CommitPoint(12, 5, 11, 9), Match.CONTRADICTS),
        (CommitPoint(12, 3, 3, 7), Match.CONTRADICTS),
        (CommitPoint(12, 5), Match.UNKNOWN),
        (CommitPoint(16, 5, 11, 8), Match.UNKNOWN),
        (CommitPoint(30, 7, 25, 9), Match.UNKNOWN),
        (NO_PROOF, Match.UNKNOWN),
    ],
)
def test_a_proof_agrees_only_if_the_node_has_the_entry_in_a_term_that_began_alike(proof, expected):
    assert check_proof(TERMS, proof) is expected
