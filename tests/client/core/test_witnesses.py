"""When a client may use the result of a read with witnesses, and when it does without them."""

import pytest

from octopii.client.core.witnesses import MAX_RETRY_SECONDS, MIN_RETRY_SECONDS, USEFUL_READS, WitnessCheck
from octopii.wire.requests import Consistency, Done, Query, WitnessList

TERM = 7
LISTED = WitnessList(0, leader=1, term=TERM, needed=2, incarnations={2: b"b", 3: b"c", 4: b"d"}, addresses=[])
BOTH = {2: Done(5, TERM), 3: Done(5, TERM)}


@pytest.fixture
def check():
    check = WitnessCheck()
    check.seat(LISTED, [2, 3])
    return check


def read(check, replies=BOTH, further_seconds=0.0):
    check.begin(Query(request_id=5, consistency=Consistency.LINEARIZABLE, commands=[b""]))
    for witness, reply in replies.items():
        check.on_reply(witness, reply)
    return check.finish(leader_seconds=0.001, further_seconds=further_seconds)


@pytest.mark.parametrize(
    ("second", "is_confirmed", "stays"),
    [
        ({3: Done(5, TERM)}, True, True),
        ({}, False, True),
        ({3: Done(4, TERM)}, False, True),
        ({4: Done(5, TERM)}, False, True),
        ({3: Done(5, TERM + 1)}, False, False),
        ({3: Done(5, 0)}, False, False),
    ],
    ids=["confirms", "silent", "late reply", "not seated", "later term", "no follower"],
)
def test_result_counts_only_if_each_witness_confirms_this_read(check, second, is_confirmed, stays):
    """The first witness always does."""
    assert read(check, {2: Done(5, TERM)} | second) is is_confirmed
    assert (check.seated is not None) is stays


def test_too_few_witnesses_are_not_seated(check):
    """The others may be out of the client's reach."""
    check.seat(LISTED, [2])
    assert check.seated is None


@pytest.mark.parametrize(("replies", "seconds", "reads"), [({}, 0.02, 3), (BOTH, 0.005, 13), (BOTH, 0.0005, 1000)])
def test_witnesses_are_dismissed_when_they_cost_more_than_they_save(check, replies, seconds, reads):
    """They may be silent, or only far away."""
    count = 0
    while check.seated is not None and count < 1000:
        read(check, replies, seconds)
        count += 1
    assert count == reads


def test_searches_become_rare_until_one_has_paid_off(check):
    """The delay has a limit."""
    for _ in range(10):
        check.begin_search(0.0)
    assert check.search_at == MAX_RETRY_SECONDS
    for _ in range(USEFUL_READS):
        read(check)
    check.begin_search(0.0)
    assert check.search_at == MIN_RETRY_SECONDS
