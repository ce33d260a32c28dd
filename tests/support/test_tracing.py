"""The counts that tests compare depend on the action alone."""

import gc

import pytest

from tests.support.tracing import calls_of, lines_of


def allocate(count):
    return list(map(list, [()] * count))


@pytest.mark.parametrize("count_of", [lines_of, calls_of])
def test_a_count_leaves_out_what_the_garbage_collector_runs(count_of):
    """The action allocates enough for a collection, and is one line and one call."""

    def on_collection(_phase, _details):
        pass

    gc.callbacks.append(on_collection)
    try:
        assert count_of(allocate, 2 * gc.get_threshold()[0]) == 1
    finally:
        gc.callbacks.remove(on_collection)
