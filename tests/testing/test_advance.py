"""`LocalCluster.advance`, with which a test reaches the end of a month."""

import asyncio
import queue
import threading
import time
from contextlib import closing
from datetime import UTC, datetime, timedelta

import pytest

from octopii import (
    BlockingWorker,
    NoLeader,
    ShuttingDown,
    TypedStateMachine,
    Worker,
    command,
    current_job,
    query,
    sql,
    task,
)
from octopii.testing import cluster as cluster_module
from octopii.testing.cluster import LocalCluster
from octopii.worker.scheduler import ON_DATE_JUMP, STARTING_WORKERS
from tests.support.waiting import wait_until

DAY = 86_400
MONTH = timedelta(days=31)
TICK_HOUR = (datetime.now(UTC).hour + 12) % 24  # so that no tick comes by itself


class Meter(TypedStateMachine, transactional=True):
    """Remembers when it was last compacted."""

    compacted_at: float = 0.0
    uses: int = 0

    @command
    def use(self) -> tuple[float, float]:
        self.uses += 1
        return self.clock.monotonic(), self.clock.now()

    @query
    def last_compaction(self) -> float:
        return self.compacted_at

    def compact(self) -> None:
        self.compacted_at = self.clock.monotonic()


@task(name="nothing")
def nothing() -> None:
    pass


def days_ahead(cluster):
    """The days by which the monotonic clock and the date of a new command are ahead."""
    monotonic, date = cluster.client.call(Meter.use)
    return round(monotonic / DAY, 2), round((date - time.time()) / DAY, 2)


def leads(cluster):
    """For each node, the minutes by which its date is further ahead than it expects. It warns of a few seconds."""

    def lead(node):
        wait_until(lambda: node.status["clock_skew"] is not None)
        return node._thread.run_on_driver(lambda driver: driver.replica.core.replicated_clock.lead)

    return [max(0, round(lead(node) / 60)) for node in cluster.nodes.values()]


@pytest.fixture
def cluster(octopii_cluster):
    return octopii_cluster(Meter, nodes=1)


@pytest.fixture
def ticks():
    return queue.Queue()


@pytest.fixture
def daily(ticks):
    @task(name="daily", cron=f"0 {TICK_HOUR} * * *")
    def daily() -> None:
        ticks.put(current_job().scheduled_at)

    return daily


def is_last_tick(tick, step):
    return timedelta(0) < datetime.now(UTC) + step - tick < timedelta(days=1)


# --- what moves -------------------------------------------------------------------------------------------------------


def test_steps_of_every_form_add_up_on_both_clocks(cluster):
    """A number is seconds, as in every other duration, and zero is allowed."""
    for step in (MONTH, "1d", DAY, 0):
        cluster.advance(step)
    assert days_ahead(cluster) == (33, 33)


def test_the_date_follows_the_wall_clock_at_its_new_distance(cluster, monkeypatch):
    """A date that is merely ahead would run at half speed until the wall clock has caught up."""
    cluster.advance(MONTH)
    time_ns = time.time_ns
    monkeypatch.setattr(time, "time_ns", lambda: time_ns() + DAY * 10**9)
    wait_until(lambda: days_ahead(cluster) == (31, 32))


def test_compact_has_run_at_the_new_time(cluster):
    """The test need not wait for it."""
    cluster.advance(MONTH)
    assert cluster.client.call(Meter.last_compaction) >= 31 * DAY


def test_keys_end_exactly_if_their_ttl_has_passed(cluster):
    """The margin for elections does not delay them."""
    cluster.client.kv.put("month", "x", ttl=MONTH)
    cluster.client.kv.put("longer", "x", ttl=MONTH + timedelta(hours=1))
    cluster.advance(MONTH)
    assert [cluster.client.kv.get(key) is None for key in ("month", "longer")] == [True, False]


def test_jobs_are_queued_exactly_if_they_are_due(cluster):
    """A delay counts on the monotonic clock, and a date on the other."""
    now = datetime.now(UTC)
    options = [each for days in (30, 32) for each in ({"delay": days * DAY}, {"at": now + timedelta(days=days)})]
    jobs = [cluster.client.enqueue(nothing.options(**each)) for each in options]
    cluster.advance(MONTH)
    assert [job.info().state for job in jobs] == ["queued", "queued", "delayed", "delayed"]


@pytest.mark.slow_variants
@pytest.mark.parametrize("text", ["SELECT datetime('now')", "SELECT CURRENT_TIMESTAMP"])
def test_now_of_sql_keeps_running_without_writes(octopii_cluster, monkeypatch, text):
    """A query takes the wall clock if that is ahead of the last entry, so it has to add the jump."""
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    with closing(sql.connect(cluster.client)) as db:
        cluster.advance(MONTH)
        db.execute(text).fetchall()
        later = time.time() + 3600
        monkeypatch.setattr("octopii.sql.client_queries.time", type("Time", (), {"time": lambda: later}))
        seen = {datetime.fromisoformat(db.execute(text).fetchone()[0] + "Z").timestamp() for _ in range(20)}
        assert list(seen) == [pytest.approx(later + 31 * DAY, abs=2)]  # repeated statements take a quicker path


@pytest.mark.slow
def test_another_cluster_of_the_process_keeps_its_time(cluster, octopii_cluster):
    """The jump belongs to one cluster."""
    other = octopii_cluster(Meter, nodes=1)
    cluster.advance(MONTH)
    assert days_ahead(other) == (0, 0)


# --- what survives ----------------------------------------------------------------------------------------------------


def test_the_session_of_a_client_survives(cluster):
    """Otherwise a call that is retried after a failover would raise `SessionExpired`."""
    cluster.client.call(Meter.use)
    cluster.advance(MONTH)
    cluster.client.call(Meter.last_compaction)
    assert cluster.leader.status["sessions"] == 1


def test_a_lock_survives(cluster):
    """It still fences a write, even after a step that has expired the client's session."""
    with cluster.client.lock("report", ttl=5) as lock:
        cluster.advance("800d")
        cluster.client.kv.put("fenced", "x", fence=lock)


@pytest.mark.slow
def test_a_running_job_ends_in_its_first_attempt(cluster):
    """Neither its timeout nor the lease of its worker counts the jump."""
    has_begun, may_end = threading.Event(), threading.Event()

    @task(name="long", timeout=60)
    def long() -> int:
        has_begun.set()
        may_end.wait(30)
        return current_job().attempt

    with BlockingWorker(cluster.client, long):
        job = cluster.client.enqueue(long)
        assert has_begun.wait(30)
        cluster.advance(MONTH)
        may_end.set()
        assert job.result(timeout=30) == 1


@pytest.mark.slow
@pytest.mark.parametrize("transactions", ["locking", "optimistic"])
def test_an_open_transaction_commits(octopii_cluster, transactions):
    """It has the statements from before and after the jump."""
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    with closing(sql.connect(cluster.client, transactions=transactions)) as db:
        db.execute("CREATE TABLE event (at TEXT DEFAULT CURRENT_TIMESTAMP)")
        db.commit()
        db.execute("INSERT INTO event DEFAULT VALUES")
        cluster.advance(MONTH)
        db.execute("INSERT INTO event DEFAULT VALUES")
        db.commit()
        assert db.execute("SELECT count(*) FROM event").fetchone() == (2,)


# --- schedules --------------------------------------------------------------------------------------------------------


def test_a_worker_that_has_just_started_makes_one_job_for_the_last_tick(cluster, daily, ticks):
    """The jump waits until the worker has registered its schedule."""
    with BlockingWorker(cluster.client, daily):
        cluster.advance(MONTH)
        assert is_last_tick(ticks.get(timeout=30), MONTH)
    assert ticks.empty()


@pytest.mark.slow
def test_steps_of_a_day_make_a_job_each(cluster, daily, ticks):
    """The worker, which would ask for the date only after an hour, hears of each jump."""
    client = cluster.client
    with BlockingWorker(client, daily):
        for days in range(1, 5):
            cluster.advance("1d")
            assert is_last_tick(ticks.get(timeout=30), timedelta(days=days))
            client.jobs.get(client.jobs.status().schedules[0].last_job, daily).result(timeout=30)


@pytest.mark.slow
def test_a_worker_that_starts_on_the_callers_loop_needs_a_thread(cluster, daily, ticks):
    """It cannot register while `advance` blocks the loop. The remedy of the error works."""

    async def main():
        async with cluster.async_client() as client, Worker(client, daily):
            with pytest.raises(RuntimeError, match=r"await asyncio\.to_thread\(cluster\.advance"):
                cluster.advance(MONTH)
            await asyncio.to_thread(cluster.advance, MONTH)
            return await asyncio.to_thread(ticks.get, timeout=30)

    assert is_last_tick(asyncio.run(main()), MONTH)


@pytest.mark.slow
def test_a_worker_without_a_schedule_lets_a_coroutine_advance(cluster):
    """It has no tick to miss."""

    async def main():
        async with cluster.async_client() as client, Worker(client, nothing):
            cluster.advance(MONTH)

    asyncio.run(main())
    assert days_ahead(cluster) == (31, 31)


@pytest.mark.slow
def test_a_worker_that_never_reached_its_cluster_leaves_nothing_behind(cluster, daily):
    """Otherwise every later `advance` of the process would wait for it."""
    before = dict(STARTING_WORKERS), set(ON_DATE_JUMP)
    cluster.kill(1)
    with BlockingWorker(cluster.client, daily):
        pass
    assert before == (STARTING_WORKERS, ON_DATE_JUMP)


# --- failures ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_the_new_time_outlasts_an_election(octopii_cluster):
    """The new leader continues from it."""
    cluster = octopii_cluster(Meter)
    cluster.client.call(Meter.use)
    cluster.advance(MONTH)
    cluster.pause(cluster.leader.id)
    assert days_ahead(cluster) == (31, 31)


@pytest.mark.slow
@pytest.mark.parametrize(("stop", "start"), [("kill", "restart"), ("pause", "resume")])
def test_a_node_that_missed_the_jump_continues_with_the_new_time(octopii_cluster, stop, start):
    """It has no reason to warn, and keeps the time when it leads."""
    cluster = octopii_cluster(Meter)
    missing = cluster.leader.id
    getattr(cluster, stop)(missing)
    cluster.advance(MONTH)
    getattr(cluster, start)()
    cluster.nodes[missing].call(Meter.use)
    cluster.client.transfer_leader(missing)
    assert (days_ahead(cluster), leads(cluster)) == ((31, 31), [0, 0, 0])


@pytest.mark.slow
def test_a_later_cluster_in_the_directory_continues_with_the_new_time(tmp_path):
    """It has no reason to warn, and its steps add to the earlier ones."""
    for days in (31, 62):
        with LocalCluster(Meter, directory=tmp_path, nodes=1) as cluster:
            cluster.advance(MONTH)
            assert (days_ahead(cluster), leads(cluster)) == ((days, days), [0])


@pytest.mark.slow
def test_advance_without_a_majority_moves_nothing(octopii_cluster, monkeypatch):
    """The remaining node may still believe that it leads."""
    cluster = octopii_cluster(Meter)
    for node_id in cluster.nodes.keys() - {cluster.leader.id}:
        cluster.pause(node_id)
    with monkeypatch.context() as patch:
        patch.setattr(cluster_module, "TIMEOUT", 0.2)
        with pytest.raises((NoLeader, TimeoutError)):
            cluster.advance(MONTH)
    cluster.resume()
    assert days_ahead(cluster) == (0, 0)


@pytest.mark.slow
def test_advance_names_a_node_that_was_shut_down_behind_the_clusters_back(cluster):
    """`cluster.leader` raises the same error."""
    cluster.nodes[1].shutdown()
    with pytest.raises(ShuttingDown, match="node 1 is not running"):
        cluster.advance(MONTH)


def test_a_wrong_step_is_refused_and_moves_nothing(cluster):
    """Time never goes back, and a date is no duration."""
    for wrong in (-1, -MONTH, float("inf"), "4000d", float("nan"), "soon", None, True, datetime.now(UTC)):
        with pytest.raises((TypeError, ValueError), match="duration has to be"):
            cluster.advance(wrong)
    assert days_ahead(cluster) == (0, 0)


@pytest.mark.slow
def test_a_step_beyond_the_end_of_the_clocks_is_refused(cluster):
    """No member could decode such a time."""
    for _ in range(int((2**63 / 1e9 - time.time()) / (3650 * DAY))):
        cluster.advance("3650d")
    with pytest.raises(ValueError, match="2262"):
        cluster.advance("3650d")
    assert cluster.client.call(Meter.use)
