"""The file of a database shrinks after deletes if it is mostly empty, or if its disk is short of space."""

import os
import random
import threading
from contextlib import closing
from pathlib import Path

import apsw
import pytest

from octopii.replica.disk.data_directory import DiskSpace
from octopii.replica.snapshot.snapshotter import Snapshotter
from octopii.sql import SqliteStateMachine, connect
from octopii.sql.engine import checkpoints, free_pages
from octopii.sql.engine.frozen import freeze
from octopii.sql.messages import Execute, Result, Statement, Transaction, Try, decode_reply, encode
from octopii.state_machine import environment_of
from octopii.testing.cluster import LocalCluster
from octopii.version import CLUSTER_VERSION
from tests.node.cluster import wait_for_cluster_version
from tests.sql.long_queries import numbers
from tests.sql.member import Member

MIB = 1 << 20
TABLES = "CREATE TABLE t (a)", "CREATE TABLE u (a)"
ROWS = [f"INSERT INTO {table} SELECT zeroblob(100000) FROM {numbers(20)}" for table in "tu"]


@pytest.fixture(autouse=True)
def short_of_space(monkeypatch):
    """No disk has enough, and a busy host does not run out of time."""
    monkeypatch.setattr(free_pages, "ROOMY_BYTES", 1 << 60)
    monkeypatch.setattr(free_pages, "MAX_SECONDS", 1000.0)


def snapshot_mib(member):
    """Return the size of a snapshot."""
    return round(sum(map(len, member.state_machine.snapshot()())) / MIB)


def file_mib(member):
    """Return the size of the database."""
    return round(max(map(os.path.getsize, Path(member.state_machine.scratch_dir).glob("*.db"))) / MIB)


@pytest.mark.slow_variants
@pytest.mark.parametrize("sql", ["DELETE FROM t", "DELETE FROM t WHERE rowid > 0", "DROP TABLE t"])
def test_the_file_and_its_snapshot_shrink(sql):
    """The other rows are moved, and keep their ids."""
    member = Member(*TABLES, *ROWS, "DELETE FROM u WHERE rowid = 1").restored()
    member.execute(sql)
    assert (file_mib(member), snapshot_mib(member)) == (2, 2)
    assert member.read("SELECT min(rowid), sum(length(a)) FROM u").rows == [(2, 1_900_000)]
    assert member.read("PRAGMA integrity_check").rows == [("ok",)]


def pages(member):
    """Return the numbers of free pages and of all pages."""
    return tuple(member.read(f"PRAGMA {name}").rows[0][0] for name in ("freelist_count", "page_count"))


def test_a_roomy_disk_keeps_the_pages_until_more_than_half_are_free(monkeypatch):
    """Later rows use them, and moving pages takes time."""
    monkeypatch.setattr(free_pages, "ROOMY_BYTES", 0)
    member = Member(*TABLES, *ROWS, "DELETE FROM t WHERE rowid > 1")
    free, total = pages(member)
    assert free_pages.STEP_PAGES < free < total / 2
    member.execute("DELETE FROM u WHERE rowid > 18")
    assert (pages(member)[0], file_mib(member)) == (0, 2)


@pytest.mark.slow
def test_a_snapshot_has_no_deleted_rows(monkeypatch):
    """That holds even if the file has not shrunk. A member that starts from the snapshot can still shrink its file."""
    rows = f"INSERT INTO t SELECT iif(n % 100, 'deleted', 'kept') || printf('%.200c', 'x') FROM {numbers(10_000)}"
    with monkeypatch.context() as patch:
        patch.setattr(free_pages, "MAX_SECONDS", -1.0)
        member = Member(*TABLES, rows, *ROWS[1:], "DELETE FROM t WHERE rowid % 100")
        assert b"deleted" not in b"".join(member.state_machine.snapshot()())
        other = member.restored()
    assert pages(member)[0] > pages(other)[0] == 0
    for sql in ("SELECT rowid, * FROM t", "SELECT * FROM sqlite_schema", "PRAGMA integrity_check"):
        assert other.read(sql) == member.read(sql)
    other.execute("DELETE FROM u")
    assert file_mib(other) == 0


def test_a_snapshot_has_no_deleted_row_after_the_end_of_a_long_row():
    """The new row takes the pages of the deleted row, and fills only a part of the last page."""
    member = Member("CREATE TABLE dbstat (a)", "INSERT INTO dbstat VALUES (replace(hex(zeroblob(999)), 0, 'deleted'))")
    member.execute("DELETE FROM dbstat", "INSERT INTO dbstat VALUES (zeroblob(4100))")
    assert b"deleted" not in b"".join(member.state_machine.snapshot()())


def open_with_functions(path):
    """Return a connection with a function and a collation that the connections of a snapshot lack."""
    db = apsw.Connection(str(path))
    db.create_scalar_function("mirror", lambda text: text[::-1], deterministic=True)
    db.create_collation("falling", lambda a, b: (a < b) - (a > b))
    return db


@pytest.mark.slow_variants
@pytest.mark.parametrize("seed", range(8))
def test_a_snapshot_keeps_every_byte_of_long_rows(seed, tmp_path):
    """Tables and indexes divide a row among pages in different ways. No value has a zero, so each stray zero shows."""
    rng = random.Random(seed)
    page_size = (512, 1024, 4096, 65536)[seed % 4]
    contents = "SELECT rowid, * FROM t; SELECT * FROM u; PRAGMA integrity_check"
    with closing(open_with_functions(tmp_path / "source")) as db:
        db.execute(f"""
            PRAGMA synchronous=off; PRAGMA page_size={page_size}; PRAGMA auto_vacuum={rng.choice([0, 2])};
            PRAGMA journal_mode=wal; PRAGMA secure_delete=fast;
            CREATE TABLE t (a UNIQUE); CREATE INDEX i ON t (mirror(a));
            CREATE TABLE u (a COLLATE falling PRIMARY KEY) WITHOUT ROWID
        """).fetchall()
        for _ in range(60):
            table = rng.choice("tu")
            size = page_size * rng.randint(1, 3) - rng.randrange(rng.choice([50, page_size]))
            db.execute(f"REPLACE INTO {table} VALUES (?)", [rng.randbytes(size).hex()[:size]])
            db.execute(f"DELETE FROM {table} WHERE length(a) % 40 = ?", [rng.randrange(40)])
        expected = db.execute(contents).fetchall()
        chunks = freeze(db.filename, str(tmp_path / "spare"), prefers_in_place=False, on_step=lambda: None)
        (tmp_path / "copy").write_bytes(b"".join(chunks))
    with closing(open_with_functions(tmp_path / "copy")) as copy:
        assert copy.execute(contents).fetchall() == expected


def test_a_database_from_before_cluster_version_3_stays_as_it_is():
    """Only VACUUM could shrink it, which may change row ids."""
    member = Member()
    environment_of(member.state_machine.clock).cluster_version = 2
    member.execute(*TABLES, *ROWS)
    member = member.restored()
    member.execute("DELETE FROM t", "DELETE FROM u")
    assert (file_mib(member), snapshot_mib(member)) == (4, 4)


def test_the_next_snapshot_does_what_a_running_one_has_prevented():
    """A transaction that was tried meanwhile does not keep it from that."""
    member = Member(*TABLES, *ROWS)
    running = member.state_machine.snapshot()
    member.execute("DELETE FROM t")
    assert round(sum(map(len, running())) / MIB) == 4
    member.begin("INSERT INTO t VALUES (1)")
    assert (snapshot_mib(member), file_mib(member)) == (2, 2)


@pytest.mark.parametrize("restarts", [False, True])
def test_compactions_do_what_a_delete_had_no_time_for(monkeypatch, restarts):
    """No snapshot is tried before the file has shrunk, and there may be nothing left to delete."""
    member = Member(*TABLES, *ROWS)
    with monkeypatch.context() as patch:
        patch.setattr(free_pages, "MAX_SECONDS", -1.0)
        patch.setattr("octopii.sql.engine.frozen.shrink_copy", lambda _: None)  # as in a snapshot of 1.2
        member.execute("DELETE FROM t")
        member = member.restored() if restarts else member
    assert file_mib(member) == 4
    member.begin("INSERT INTO t VALUES (1)")
    member.state_machine.compact()
    assert file_mib(member) == 2


def test_a_compaction_keeps_a_transaction_whose_deletes_are_only_tried():
    """Its statements would have to run again, for nothing."""
    member = Member(*TABLES, *ROWS)
    member.begin("DELETE FROM t")
    member.state_machine.compact()
    assert member.state_machine._octopii_file.trial.position == 1


def test_a_large_delete_leaves_its_checkpoint_to_the_other_thread(monkeypatch):
    """Commands would wait for all of it, however long it takes."""
    member, may_copy = Member(*TABLES, *ROWS).restored(), threading.Event()
    monkeypatch.setattr(checkpoints, "CHECKPOINT_PAGES", 1)
    monkeypatch.setattr(checkpoints, "MAX_QUICK_PAGES", 0)
    monkeypatch.setattr(checkpoints.Checkpoints, "_copy", lambda _: may_copy.wait())
    try:
        member.execute("DELETE FROM t")
    finally:
        may_copy.set()
    assert file_mib(member) == 4


def test_members_that_shrink_at_different_times_give_the_same_results(monkeypatch):
    """That includes the pages of new tables, the statistics, the order of rows, and the hashes of changed rows."""
    statements = [
        "CREATE VIRTUAL TABLE f USING fts5(a)",
        "CREATE INDEX i ON u (length(a))",
        "DELETE FROM t",
        f"INSERT INTO f SELECT 'a word' FROM {numbers(50)}",
        "CREATE TABLE v AS SELECT rowid AS a FROM u",
        "DROP TABLE t",
        "DELETE FROM u WHERE rowid % 4 RETURNING rowid",
        "ANALYZE",
        "SELECT * FROM sqlite_stat1",
        "SELECT rowid, * FROM sqlite_schema",
        "SELECT rowid, changes(), total_changes() FROM f('word')",
        "PRAGMA integrity_check",
    ]
    runs, sizes = [], []
    for max_seconds in (-1.0, 1000.0):
        monkeypatch.setattr(free_pages, "MAX_SECONDS", max_seconds)
        member = Member(*TABLES, *ROWS)
        commands = [encode(Execute([Statement(sql)], turn=0)) for sql in statements]
        machine = member.state_machine
        runs.append(
            [(decode_reply(machine.apply(each)), machine._octopii_file.writer.row_changes.total) for each in commands]
        )
        sizes.append(pages(member)[1])
    assert all(isinstance(applied.reply, Result) for applied, _ in runs[0])
    assert runs[0] == runs[1]
    assert sizes[0] > sizes[1]


@pytest.mark.parametrize("version", [3, CLUSTER_VERSION])
def test_all_members_begin_at_the_same_point(version):
    """It shows in `rootpage`. The database has to be empty, from cluster version 3 on, whoever has restarted."""
    first_page, member = "SELECT min(rootpage) FROM sqlite_schema", Member()
    environment_of(member.state_machine.clock).cluster_version = 2
    assert member.execute("CREATE TABLE t (a)", first_page).rows == [(2,)]
    environment_of(member.state_machine.clock).cluster_version = version
    assert member.execute(first_page).rows == [(2,)]
    member.execute("DROP TABLE t")
    for each in (member.restored(), member):
        assert each.execute("CREATE TABLE t (a)", first_page).rows == [(3,)]


def test_the_first_transaction_sees_what_its_commit_will():
    """It is tried before any command has been applied."""
    statements = [Statement("CREATE TABLE t (a)"), Statement("SELECT rootpage FROM sqlite_schema")]
    assert Member().query(Try(Transaction(0.0, 1, statements, []))).result.rows == [(3,)]


@pytest.mark.integration
def test_a_low_disk_of_the_node_counts_although_the_file_has_room(monkeypatch, tmp_path):
    """The file may be on another volume, or `disk_low_water_bytes` may be large."""
    monkeypatch.setattr(free_pages, "ROOMY_BYTES", 0)
    monkeypatch.setattr(Snapshotter, "tick", lambda _: None)  # a snapshot would delay the shrinking
    with LocalCluster(SqliteStateMachine, nodes=1, directory=tmp_path) as cluster:
        wait_for_cluster_version(cluster)
        with closing(connect(cluster.client, autocommit=True)) as db:
            for statement in (*TABLES, *ROWS):
                db.execute(statement)
            monkeypatch.setattr(DiskSpace, "is_low", True)
            db.execute("DELETE FROM t WHERE rowid > 1")
            assert db.execute("PRAGMA freelist_count").fetchall() == [(0,)]
