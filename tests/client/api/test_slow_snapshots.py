"""A blocking `force_snapshot` waits as long as the node makes progress, although it also watches the other thread."""

import concurrent.futures
import itertools

import pytest

from octopii import CallTimeout
from octopii.client.api.batcher import wait_for_result


def test_the_wait_for_another_thread_goes_on_while_that_moves_the_deadline():
    """That thread is alive then."""
    future, looks = concurrent.futures.Future(), itertools.count(1)

    def deadline():
        if (look := next(looks)) == 3:
            future.set_result("done")
        return float(look)

    assert wait_for_result(future, 0.0, grace=0.0, where="it", find_deadline=deadline) == "done"


def test_the_wait_ends_when_the_deadline_stays():
    """That thread would have ended the call, so it hangs."""
    with pytest.raises(CallTimeout, match="it did not respond"):
        wait_for_result(concurrent.futures.Future(), 0.0, grace=0.0, where="it", find_deadline=lambda: 1.0)
