"""Which waits count, and how many are remembered."""

import pytest

from octopii.replica.health.waits import LASTING, MAX_SAMPLES, REPORTED, Backlog, RecentWaits


def recorded(waits, pause=0.0):
    """Return waits that have followed each other, and the time after the last."""
    recent = RecentWaits(8.0)
    now = 0.0
    for wait in waits:
        now += wait + pause
        recent.add(wait, now, held_up=wait)
    return recent, now


@pytest.mark.parametrize(
    ("waits", "pause", "lasting", "reported"),
    [([5.0], 0, 0, 0), ([3.0] * 2, 0, 0, 3.0), ([0.5] * 4, 0, 0.5, 0.5), ([0.5] * 20, 3.0, 0, 0.5)],
    ids=["once", "twice", "steadily", "rarely"],
)
def test_wait_is_reported_before_it_counts(waits, pause, lasting, reported):
    """A single wait is neither, however long it is."""
    recent, now = recorded(waits, pause)
    assert (recent.longest(LASTING, now), recent.longest(REPORTED, now)) == (lasting, reported)


def test_oldest_waits_give_way_at_the_limit():
    """Only very short ticks can fill the window with that many."""
    recent, now = recorded([1.0] * 3 + [0.001] * MAX_SAMPLES)
    assert recent.longest(REPORTED, now) == 0.001


def test_full_backlog_keeps_its_oldest_entries():
    """They are the ones that show a node to be stuck."""
    backlog = Backlog()
    for tick in range(1, 2 * MAX_SAMPLES):
        backlog.update(tick, end=tick, own=0, theirs=tick - 3)
    assert (len(backlog.batches), backlog.batches[0].index, backlog.their_seconds) == (MAX_SAMPLES, 1, 3)
