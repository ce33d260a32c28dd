"""The dates of ticks, and the jobs that they make."""

import datetime
import itertools
import zoneinfo

import pytest

from octopii import task
from octopii.jobs.messages import CancelJob, GetSchedule, ScheduleRecord
from octopii.jobs.schedules import UNUSED_SECONDS
from octopii.jobs.tasks import schedule_of
from octopii.jobs.ticks import CronTicks, IntervalTicks
from octopii.worker.scheduler import MISSED_SECONDS, next_tick
from tests.jobs.tables import START, Table

BERLIN = zoneinfo.ZoneInfo("Europe/Berlin")
SPRING, AUTUMN = "2026-03-29T01:10+01:00", "2026-10-25T01:10+02:00"


def ticks_from(ticks, date):
    """All ticks after a date."""
    while True:
        yield (date := ticks.after(date))


@pytest.mark.parametrize(
    ("cron", "start", "expected"),
    [
        ("30 2 * * *", SPRING, "29 03:00 CEST, 30 02:30 CEST"),
        ("0 2,3 * * *", SPRING, "29 03:00 CEST, 30 02:00 CEST"),
        ("@hourly", SPRING, "29 03:00 CEST, 29 04:00 CEST"),
        ("*/30 * * * *", SPRING, "29 01:30 CET, 29 03:00 CEST, 29 03:30 CEST"),
        ("30 2 * * *", AUTUMN, "25 02:30 CEST, 26 02:30 CET"),
        ("0 2,3 * * *", AUTUMN, "25 02:00 CEST, 25 03:00 CET, 26 02:00 CET"),
        ("@hourly", AUTUMN, "25 02:00 CEST, 25 02:00 CET, 25 03:00 CET"),
        ("*/30 * * * *", AUTUMN, "25 01:30 CEST, 25 02:00 CEST, 25 02:30 CEST, 25 02:00 CET, 25 02:30 CET"),
    ],
)
def test_summer_time(cron, start, expected):
    """A fixed time runs once a day, and a wildcard follows the elapsed time."""
    ticks = ticks_from(CronTicks(cron, "Europe/Berlin"), datetime.datetime.fromisoformat(start).timestamp())
    found = itertools.islice(ticks, expected.count(",") + 1)
    assert ", ".join(f"{datetime.datetime.fromtimestamp(each, BERLIN):%d %H:%M %Z}" for each in found) == expected


@pytest.mark.slow
@pytest.mark.parametrize(
    ("zone", "change"),
    [
        ("Europe/Berlin", "2026-03-29T01:00Z"),
        ("Europe/Berlin", "2026-10-25T01:00Z"),
        ("America/Havana", "2026-03-08T05:00Z"),  # at midnight
        ("America/Havana", "2026-11-01T05:00Z"),
        ("Australia/Lord_Howe", "2026-04-04T15:00Z"),  # by half an hour
        ("Australia/Lord_Howe", "2026-10-03T15:30Z"),
    ],
)
def test_ticks_do_not_depend_on_when_a_worker_asks(zone, change):
    """Also from inside the hour that is repeated, and after an outage."""
    middle = datetime.datetime.fromisoformat(change).timestamp()
    for cron in ("30 2 * * *", "45 1 * * *", "0 0 * * *", "0 * * * *", "*/30 * * * *", "15,45 0-3 * * *"):
        ticks = CronTicks(cron, zone)
        known = list(itertools.islice(ticks_from(ticks, middle - 180_000), 110))
        for now in range(int(middle) - 7200, int(middle) + 7200, 900):
            assert ticks.after(now) == min(each for each in known if each > now), (cron, now)
            assert ticks.last_due(known[0], now) == max(each for each in known if each <= now), (cron, now)


def test_a_long_outage_costs_few_steps(monkeypatch):
    """A year has 315 million of these ticks."""
    ticks, calls = IntervalTicks(0.1), []
    after = ticks.after
    monkeypatch.setattr(ticks, "after", lambda date: calls.append(date) or after(date))
    assert ticks.last_due(START, START + 365 * 86_400 + 0.25) == START + 365 * 86_400 + 0.2
    assert len(calls) < 20


class Deploy:
    """A worker with one version of the task."""

    def __init__(self, one, **options):
        self.one, self.task = one, task(name="task", **options)(lambda: None)
        self.lease = one.join(schedule=self.task._ticks.definition)
        self.tick()

    def tick(self, error=0.0):
        """Send the next tick, by a clock that is wrong by some seconds. Returns it."""
        tick = next_tick(schedule_of(self.task), schedule(self.one), START + self.one.seconds + error)
        self.one.apply(tick)
        return tick


def schedule(one):
    """The record of the schedule."""
    return one.query(GetSchedule("task"), ScheduleRecord | None)


def made(one):
    """The ticks that have made jobs, in seconds since the start."""
    return sorted(job.scheduled_at - START for job in one.built_in.jobs.index.jobs.values())


def run(one, seconds, *workers):
    """Let each worker send a tick every ten seconds."""
    for _ in range(seconds // 10):
        one.wait(10)
        for worker in workers:
            worker.tick()


def test_a_tick_counts_once_and_not_early():
    """Neither a repetition nor a worker whose clock is ahead makes another job."""
    one = Table()
    worker = Deploy(one, every=100, overlap=True)
    one.wait(100)
    worker.tick(error=500)
    assert made(one) == []
    tick = worker.tick()
    one.wait(100)
    one.apply(tick)
    assert made(one) == [100]


@pytest.mark.parametrize(
    ("catch_up", "late", "expected"),
    [(True, 99, [500]), (False, MISSED_SECONDS, [500]), (False, MISSED_SECONDS + 1, [])],
)
def test_missed_ticks_make_one_job_at_most(catch_up, late, expected):
    """The workers were away for five ticks."""
    one = Table()
    one.leave(Deploy(one, every=100, catch_up=catch_up, overlap=True).lease)
    one.wait(500 + late)
    Deploy(one, every=100, catch_up=catch_up, overlap=True).tick()
    assert (made(one), schedule(one).next_at - START, schedule(one).skipped) == (expected, 600, 1 - len(expected))


@pytest.mark.parametrize(("options", "limits"), [({}, {}), ({"overlap": True}, {"jobs": 1})])
def test_a_tick_is_skipped_while_the_last_job_is_unfinished_or_the_queue_is_full(options, limits):
    """It is counted, and not made up for."""
    one = Table(**limits)
    worker = Deploy(one, every=100, **options)
    run(one, 300, worker)
    assert (made(one), schedule(one).skipped) == ([100], 2)
    one.apply(CancelJob(schedule(one).job))
    run(one, 100, worker)
    assert made(one)[-1] == 400


def test_the_newest_worker_decides_in_a_rolling_deploy():
    """A tick that both schedules have makes one job. After a rollback, the old one holds again."""
    one = Table()
    old = Deploy(one, every=100, overlap=True)
    run(one, 100, old)
    new = Deploy(one, every=50, overlap=True)
    run(one, 150, old, new)
    one.leave(new.lease)
    run(one, 150, old)
    assert made(one) == [100, 150, 200, 250, 300, 400]


def test_a_change_loses_no_tick_that_is_overdue():
    """The deploy has stopped the old workers first."""
    one = Table()
    one.leave(Deploy(one, every=100).lease)
    one.wait(110)
    Deploy(one, every=50).tick()
    assert made(one) == [100]


def test_an_old_worker_that_joins_again_stays_old():
    """It has only lost its lease."""
    one = Table()
    old = one.join(schedule="old")
    rank = one.built_in.jobs.workers.records[old].rank
    one.join(schedule="new")
    one.join(schedule="old", previous=old, rank=rank)
    assert schedule(one).definition == "new"


def test_a_removed_schedule_has_no_ticks():
    """Not even one that was on its way. One whose task is gone is forgotten in the end."""
    one = Table()
    old = Deploy(one, every=100)
    one.wait(100)
    late = next_tick(schedule_of(old.task), schedule(one), START + 100)
    one.leave(old.lease)
    one.apply(late)
    assert made(one) == []
    one.wait(UNUSED_SECONDS + 1)
    one.join("other")
    assert schedule(one) is None
    Deploy(one, every=100)
    one.join()
    assert schedule(one) is None
