"""Long reads let SQLite's -wal file grow. That must not keep a disk full."""

import sqlite3
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager
from pathlib import Path

import pytest

from octopii import CallTimeout, DiskFull, sql
from octopii.machine_api.background import begin_query
from octopii.machine_api.snapshot_options import MAY_CHANGE_CODE
from octopii.replica.calls import background
from octopii.replica.disk.data_directory import DiskSpace
from octopii.sql.messages import Read, Statement, encode
from octopii.testing.cluster import LocalCluster
from tests.node.cluster import wait_for_cluster_version
from tests.sql.long_queries import ENDLESS, NUMBERS, query_threads
from tests.sql.member import Member
from tests.sql.tables.till import Till
from tests.support.waiting import wait_until

MIB = 1 << 20
ENDLESS_PAGES = NUMBERS.format(-1) + " SELECT zeroblob(1000000) FROM n WHERE i <= 10"


def log_mib(directory):
    return sum(each.stat().st_size for each in Path(directory).rglob("*-wal")) // MIB


def insert(mib):
    return f"{NUMBERS.format(mib)} INSERT INTO t SELECT zeroblob({MIB}) FROM n"


@pytest.fixture
def member():
    return Member("CREATE TABLE t (x)")


@pytest.fixture
def scratch(member):
    return member.state_machine.scratch_dir


@contextmanager
def long_read(member):
    read = begin_query(member.state_machine)(encode(Read(Statement(ENDLESS))))
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(read.run, has_deadline=True)
            wait_until(lambda: read._watch.statement)
            yield read
        finally:
            read.interrupt("the test has ended")


def test_a_read_holds_disk_space_once_the_log_has_grown_by_the_limit(member):
    with long_read(member) as read:
        member.execute(insert(15))
        assert not read.holds_disk_space()
        member.execute(insert(2))
        assert read.holds_disk_space()


def test_a_read_is_not_to_blame_for_the_log_of_an_earlier_transaction(member, scratch):
    member.execute(insert(17))
    with long_read(member) as read:
        assert log_mib(scratch) == 17
        assert not read.holds_disk_space()


def test_a_read_holds_what_has_grown_during_an_earlier_read_that_it_overlaps(member):
    with long_read(member) as first:
        member.execute(insert(17))
        with long_read(member) as second:
            first.interrupt("it is late")
            wait_until(lambda: not first._watch.statement)
            assert second.holds_disk_space()


def test_the_last_read_empties_the_log_without_a_commit(member, scratch):
    with long_read(member):
        with long_read(member):
            member.execute(insert(17))
        assert log_mib(scratch) == 17
    assert log_mib(scratch) == 0


@pytest.mark.parametrize(("is_disk_low", "left_mib"), [(True, 0), (False, 17)])
@pytest.mark.parametrize("event", ["compaction", "trial"])
def test_a_low_disk_gets_the_log_back_that_an_open_trial_has_kept(member, scratch, event, is_disk_low, left_mib):
    with long_read(member):
        member.execute(insert(17))
        member.begin("INSERT INTO t VALUES (1)")
    assert log_mib(scratch) == 17
    member.environment.is_disk_low = lambda: is_disk_low
    if event == "compaction":
        member.state_machine.compact()
    else:
        member.begin("INSERT INTO t VALUES (2)")
    assert log_mib(scratch) == left_mib


@pytest.mark.parametrize("is_in_place", [False, True])
def test_a_snapshot_on_a_low_disk_empties_the_log_that_it_has_held(member, scratch, is_in_place):
    member.environment.is_disk_low = lambda: True
    with MAY_CHANGE_CODE.given(member.environment, is_in_place):
        chunks = member.state_machine.snapshot()
    member.execute(insert(17))
    assert b"".join(chunks())
    assert log_mib(scratch) == 0


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ["statement", "loop", "slow read", "transaction", "pages"])
def test_a_node_interrupts_the_read_that_fills_its_disk_and_accepts_writes_again(kind, monkeypatch, tmp_path):
    monkeypatch.setattr(background, "MAX_HOLD_SECONDS", 0.0)
    monkeypatch.setattr(DiskSpace, "is_low", property(lambda _: log_mib(tmp_path) > 26))
    with (
        ThreadPoolExecutor() as pool,
        LocalCluster(Till, nodes=1, directory=tmp_path) as cluster,
        closing(sql.connect(cluster.client, autocommit=kind != "transaction", timeout=20)) as db,
    ):
        wait_for_cluster_version(cluster)
        client = cluster.client
        client.call(Till.sell, 1)
        if kind in ("statement", "loop"):
            report = pool.submit(client.call, Till.never_return.options(timeout=20), kind)
        else:
            report = pool.submit(db.execute, ENDLESS_PAGES if kind == "pages" else ENDLESS)
        wait_until(query_threads)

        def sell(receipt_bytes):
            try:
                return client.call(Till.sell, 1, receipt_bytes)
            except DiskFull:
                return 0

        while not report.done() and sell(6 * MIB):
            pass
        with pytest.raises((CallTimeout, sqlite3.OperationalError), match="node 1 is nearly full, and SQLite's -wal"):
            report.result()
        wait_until(lambda: sell(0))
        assert client.call(Till.slow_count, 100_000)  # the error advises to repeat the query
