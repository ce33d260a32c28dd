"""The helpers of `waiting.py` return the first true result, and fail with a useful message."""

import asyncio

import pytest

from octopii import OutcomeUnknown
from tests.support.waiting import eventually, until, wait_until


def until_on_a_loop(*arguments, **options):
    return asyncio.run(until(*arguments, **options))


both = pytest.mark.parametrize("wait", [wait_until, until_on_a_loop])


@both
def test_the_first_true_result_is_returned(wait):
    """The detail is not computed unless the wait fails."""
    assert wait(iter([None, 0, "first", "second"]).__next__, detail=pytest.fail) == "first"


@both
def test_a_failure_says_what_was_awaited(wait):
    """Without a description, it quotes the condition."""
    with pytest.raises(AssertionError, match=r"^not within 0 s: a leader\nthe log$"):
        wait(list, "a leader", 0, detail=lambda: "the log")
    with pytest.raises(AssertionError, match="lambda: 1 > 2"):
        wait(lambda: 1 > 2, seconds=0)
    with pytest.raises(AssertionError, match="method clear"):
        wait([].clear, seconds=0)


def test_only_errors_that_allow_a_retry_count_as_false():
    """Any other error ends the wait."""
    errors = [KeyError(), OutcomeUnknown("no reply")]

    async def ask():
        raise errors.pop()

    with pytest.raises(KeyError):
        asyncio.run(eventually(ask, "an answer"))
