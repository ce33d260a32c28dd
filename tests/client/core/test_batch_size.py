"""The size of batches follows the measured cost of their calls."""

import pytest

from octopii.client.core.batch_size import FIRST_BATCH_CALLS, BatchSize


@pytest.mark.parametrize(("microseconds", "calls"), [(30, 1666), (3_000, 16), (40_000, 1), (5_000_000, 1)])
def test_batch_size_settles_at_a_short_time(microseconds, calls):
    """A batch takes about 50 ms, but has at least one call."""
    size = BatchSize()
    for _ in range(12):
        size.on_results(size.calls, size.calls * microseconds)
    assert size.calls == calls


def test_batch_size_does_not_grow_from_single_calls():
    """They say nothing about the cost of an import."""
    size = BatchSize()
    for _ in range(1000):
        size.on_results(1, 10)
    assert size.calls == FIRST_BATCH_CALLS


def test_batch_size_recovers_from_one_long_command():
    """Cheap calls soon share large batches again."""
    size = BatchSize()
    size.on_results(1, 5_000_000)
    for _ in range(50):
        size.on_results(size.calls, size.calls * 10)
    assert size.calls > 1000
