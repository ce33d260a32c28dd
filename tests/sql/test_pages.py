"""Results that come in pages. Most tests lower the limits, so that a few thousand rows are many."""

import asyncio
import shutil
import sqlite3
import tracemalloc
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

from octopii import BlockingClient, sql
from octopii.sql import pages
from octopii.sql.messages import (
    Commit,
    Committed,
    Conflict,
    Discard,
    Expected,
    Fetch,
    Page,
    PagedResult,
    Read,
    Statement,
    Transaction,
    Try,
    decode_reply,
    encode,
)
from tests.sql.member import SEED, Member
from tests.support.waiting import wait_until

FILL = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT {}) INSERT INTO t SELECT i, {} FROM n"
TABLE = "CREATE TABLE t (id INTEGER PRIMARY KEY, body)", FILL.format(1000, "'row ' || i")
ROWS = [(number, f"row {number}") for number in range(1, 1001)]
ALL = Statement("SELECT * FROM t", accepts_pages=True)


@pytest.fixture(autouse=True)
def small_limits(request: pytest.FixtureRequest, monkeypatch: pytest.MonkeyPatch) -> None:
    """Pages end in the middle of rows, and the disk may be nearly full."""
    monkeypatch.setattr(pages, "MIN_FREE_BYTES", 0)
    if "real_size" not in request.node.name:
        monkeypatch.setattr(pages, "MAX_RESULT_BYTES", 2000)
        monkeypatch.setattr(pages, "PAGE_BYTES", 1001)


def files(owner: Any, node_id: int = 1) -> list[Path]:
    """Return the results that a member, or a node of a cluster, keeps."""
    if isinstance(owner, Member):
        return list(Path(owner.state_machine.scratch_dir).glob("*.result"))
    return list(Path(owner._config(node_id).data_dir).rglob("*.result"))


def filled(octopii_cluster: Any, nodes: int = 1) -> Any:
    """Return a cluster with `ROWS`."""
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=nodes)
    sql.connect(cluster.client, autocommit=True).executescript(";".join(TABLE))
    return cluster


@pytest.mark.slow
def test_every_way_to_fetch_returns_the_rows_of_one_state(octopii_cluster: Any) -> None:
    """Alone and in transactions, after later changes, and with a row that is larger than a page."""
    cluster = filled(octopii_cluster)
    alone, db = sql.connect(cluster.client, autocommit=True), sql.connect(cluster.client)
    db.row_factory = sqlite3.Row
    cursors = [alone.execute(ALL.sql), alone.execute(ALL.sql), db.execute(ALL.sql)]
    db.execute("UPDATE t SET body = zeroblob(5000) WHERE id = 1000")
    own_write = db.execute(ALL.sql)
    db.commit()
    alone.execute("DELETE FROM t")
    assert len(files(cluster)) == 4
    assert list(cursors[0]) == ROWS
    assert [cursors[1].fetchone(), *cursors[1].fetchmany(500), *cursors[1].fetchall()] == ROWS
    assert (cursors[1].fetchone(), cursors[1].fetchall()) == (None, [])
    assert [(row["id"], row["body"]) for row in cursors[2]] == ROWS
    assert list(map(tuple, own_write)) == [*ROWS[:-1], (1000, bytes(5000))]
    wait_until(lambda: not files(cluster))


def test_pages_with_asyncio(octopii_cluster: Any) -> None:
    """A fetch that was cancelled may have taken rows, so the cursor fails from then on."""
    cluster = filled(octopii_cluster)

    async def read() -> None:
        async with sql.connect_async(cluster.addresses[1]) as db:
            cursor = await db.execute(ALL.sql)
            assert [await cursor.fetchone(), *await cursor.fetchmany(300), *[row async for row in cursor]] == ROWS
            fetching = asyncio.ensure_future((await cursor.execute(ALL.sql)).fetchall())
            await asyncio.sleep(0)
            fetching.cancel()
            await asyncio.wait([fetching])
            with pytest.raises(sqlite3.OperationalError, match="run the statement again"):
                await cursor.fetchall()

    asyncio.run(read())


def test_a_result_is_deleted_when_its_cursor_is_done_with_it(octopii_cluster: Any) -> None:
    """The cursor is closed, runs another statement or is dropped; or its connection is closed."""
    cluster = filled(octopii_cluster)
    db = sql.connect(cluster.addresses[1], autocommit=True)
    closed, reused, dropped, left = (db.execute(ALL.sql) for _ in range(4))
    closed.close()
    wait_until(lambda: len(files(cluster)) == 3)
    del dropped
    assert reused.execute("SELECT 1").fetchall() == [(1,)]
    wait_until(lambda: len(files(cluster)) == 1)
    db.close()
    wait_until(lambda: not files(cluster))
    with pytest.raises(sqlite3.ProgrammingError, match="closed database"):
        left.fetchall()


def test_a_node_that_goes_away_between_pages_is_an_error_every_time(octopii_cluster: Any) -> None:
    """The rows never just end."""
    cluster = filled(octopii_cluster)
    cursor = sql.connect(cluster.client, autocommit=True).execute(ALL.sql)
    assert cursor.fetchone() == ROWS[0]
    cluster.restart(1)
    for fetch in (cursor.fetchall, cursor.fetchone, lambda: list(cursor)):
        with pytest.raises(sqlite3.OperationalError, match="run the statement again: the node has restarted"):
            fetch()
    assert cursor.execute(ALL.sql).fetchall() == ROWS


@pytest.mark.slow
def test_pages_come_from_their_node_after_the_client_has_moved(octopii_cluster: Any) -> None:
    """A new client may send its first statement to a follower, and then goes to the leader."""
    cluster = filled(octopii_cluster, nodes=3)
    follower = cluster.leader.id % 3 + 1
    with BlockingClient(cluster.addresses[follower]) as client:
        cursor = sql.connect(client).execute(ALL.sql)
        assert files(cluster, follower)
        wait_until(lambda: client.node_status()["role"] == "leader")
        assert cursor.fetchall() == ROWS
        wait_until(lambda: not files(cluster, follower))


def test_pages_in_a_transaction_that_holds_the_turn(octopii_cluster: Any) -> None:
    """Before and after its write, and it commits."""
    db = sql.connect(filled(octopii_cluster).client, transactions="locking")
    db.execute("BEGIN")
    before = db.execute(ALL.sql)
    db.execute("DELETE FROM t WHERE id = 1")
    after = db.execute(ALL.sql)
    db.commit()
    assert (before.fetchall(), after.fetchall(), db.execute(ALL.sql).fetchall()) == (ROWS, ROWS[1:], ROWS[1:])


def test_a_commit_compares_all_pages() -> None:
    """Members keep no rows for that, and those of cluster version 1 do what a node of 1.0 does."""
    member, changed, old = (
        Member(*TABLE),
        Member(*TABLE, "UPDATE t SET body = 'row 1001' WHERE id = 1000"),
        Member(*TABLE),
    )
    old.state_machine.clock.octopii_environment.cluster_version = 1
    first = Try(Transaction(0.0, SEED, [ALL], []))
    assert "MAX_RESULT_BYTES" in old.query(first).result.message
    assert isinstance(old.query(Read(ALL)), PagedResult)
    commit = encode(Commit(Transaction(0.0, SEED, [ALL], [Expected(member.query(first).digest)])))
    replies = [type(decode_reply(each.state_machine.apply(commit))) for each in (member, changed, old)]
    assert replies == [Committed, Conflict, Conflict]
    assert (len(files(member)), files(changed)) == (1, [])


def test_a_write_outside_of_a_transaction_has_no_pages() -> None:
    """Its result is that of a command, so it fails as a whole."""
    member = Member(*TABLE)
    assert "MAX_RESULT_BYTES" in member.execute(Statement("DELETE FROM t RETURNING *", accepts_pages=True)).message
    assert member.read("SELECT count(*) FROM t").rows == [(1000,)]


def test_results_of_clients_that_have_died_are_deleted(monkeypatch: pytest.MonkeyPatch) -> None:
    """When there are too many, and when nobody has read them for long. A restore deletes none."""
    monkeypatch.setattr(pages, "MAX_OPEN_RESULTS", 2)
    member = Member(*TABLE)
    read, evicted = member.query(Read(ALL)).name, member.query(Read(ALL)).name
    member.query(Fetch(read, 0))
    idle = member.query(Read(ALL)).name
    assert "MAX_OPEN_RESULTS" in member.query(Fetch(evicted, 0)).message
    member.state_machine.restore(memoryview(b""))
    for _ in range(3):
        assert isinstance(member.query(Fetch(read, 0)), Page)
        member.state_machine.compact()
        member.state_machine.clock.advance(pages.IDLE_SECONDS / 2)
    assert "IDLE_SECONDS" in member.query(Fetch(idle, 0)).message
    member.query(Discard([idle, f"../{read}"]))
    assert [path.stem for path in files(member)] == [read]


def test_a_result_leaves_room_on_the_disk(monkeypatch: pytest.MonkeyPatch) -> None:
    """One that does not fit, or is above its limit, or fails half-way, leaves no file."""
    member = Member(*TABLE)
    failing = Statement("SELECT iif(id < 900, body, abs(-9223372036854775807 - id / id)) FROM t", accepts_pages=True)
    assert member.query(Read(failing)).message == "integer overflow"
    monkeypatch.setattr(pages, "MAX_PAGED_BYTES", 5000)
    assert "MAX_PAGED_BYTES" in member.query(Read(ALL)).message
    monkeypatch.setattr(shutil, "disk_usage", lambda _path: SimpleNamespace(free=0))
    assert "MIN_FREE_BYTES" in member.query(Read(ALL)).message
    assert files(member) == []


@pytest.mark.integration
@pytest.mark.parametrize("autocommit", [True, False])
def test_memory_is_bounded_at_real_size(octopii_cluster: Any, autocommit: bool) -> None:
    """Node and client together need a fifth of a result of 200 MB."""
    db = sql.connect(filled(octopii_cluster).client, autocommit=autocommit, timeout=60)
    query = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 20000) SELECT i, zeroblob(10000) FROM n"
    tracemalloc.start()
    try:
        count = sum(row == (number, bytes(10_000)) for number, row in enumerate(db.execute(query), 1))
        peak = tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
    assert count == 20_000
    assert peak < 40_000_000


@pytest.mark.integration
def test_a_row_above_a_frame_at_real_size(octopii_cluster: Any) -> None:
    """Three values at their limit do not fit into one message."""
    db = sql.connect(filled(octopii_cluster).client)
    assert db.execute("SELECT zeroblob(8e6), zeroblob(8e6), zeroblob(8e6)").fetchall() == [(bytes(8_000_000),) * 3]
