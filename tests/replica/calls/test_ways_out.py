"""No result leaves a node before the node agrees with the leader. The lists below have every way out."""

import pytest

from octopii.wire.requests import Consistency
from tests.replica.calls import ways_out as ways
from tests.replica.calls.ways_out import RIGHT, WRONG, Shop
from tests.support.sampling import representatives

COMMANDS = [ways.command, ways.repeated_command]
READS = [
    ways.query,
    ways.lease_query,
    ways.statement,
    ways.early_reply,
    ways.early_statement,
    ways.background_query,
    ways.background_statement,
    ways.overtaking_background_query,
    ways.snapshot,
    ways.delayed_snapshot,
]
UNCHECKED = [ways.stale_query, ways.stale_background_query, ways.stale_snapshot, ways.download, ways.subscription]
VARIANTS = [ways.repeated_command, ways.lease_query, ways.early_statement, ways.background_statement, ways.snapshot]
"""These share their check with another way, so `make test` leaves them out."""


def each(*chosen):
    cases = representatives(chosen, *(way for way in chosen if way not in VARIANTS))
    return pytest.mark.parametrize("way", cases, ids=lambda way: way.__name__)


def asked(way, price=RIGHT, **options):
    shop = Shop(price, **options)
    way(shop)
    return shop


@pytest.mark.slow_variants
@each(*COMMANDS, *READS, ways.claim)
def test_result_is_held_until_its_receipt(way):
    """Then it is released."""
    shop = asked(way, withholds="receipt")
    assert not shop.shown
    shop.decide()
    assert shop.shown == {RIGHT}


def test_shortcut_declines_without_a_receipt():
    """It holds nothing back, so the caller takes the ordinary way. With the receipt, it gives the result."""
    assert not asked(ways.shortcut, withholds="receipt").shown
    assert asked(ways.shortcut).shown == {RIGHT}


@pytest.mark.slow_variants
@each(*UNCHECKED)
def test_unchecked_way_waits_for_no_receipt(way):
    """These can show a differing state."""
    assert asked(way, WRONG, withholds="receipt").shown == {WRONG}


@each(*COMMANDS, ways.claim)
def test_command_is_held_until_its_verdict(way):
    """Its receipt is not enough."""
    shop = asked(way, withholds="verdict")
    assert not shop.shown
    shop.decide()
    assert shop.shown == {RIGHT}


@pytest.mark.integration
@each(*READS, ways.shortcut)
def test_read_waits_for_no_verdict(way):
    """Only commands and claims do."""
    assert asked(way, withholds="verdict").shown == {RIGHT}


@pytest.mark.integration
@each(*COMMANDS, *READS, ways.late_background_query)
def test_result_is_discarded_if_the_receipt_differs(way):
    """The caller gets an error long before its deadline."""
    shop = asked(way, WRONG, withholds="receipt")
    shop.decide()
    assert not shop.shown
    assert shop.has_failed


@pytest.mark.slow_variants
@each(*COMMANDS, *READS)
def test_result_is_held_until_the_receipt_of_an_accepted_replay(way):
    """The earlier receipts are given up, which does not confirm them."""
    shop = asked(way, withholds="receipt")
    shop.accept_replay()
    assert not shop.shown
    shop.decide()
    assert shop.shown == {RIGHT}


@pytest.mark.integration
@each(*COMMANDS, *READS, ways.late_background_query)
def test_result_is_discarded_if_the_receipt_of_an_accepted_replay_differs(way):
    """The state of the leader counts, whatever the other members have replayed."""
    shop = asked(way, WRONG, withholds="receipt")
    shop.accept_replay()
    shop.decide()
    assert not shop.shown
    assert shop.has_failed


def test_command_is_discarded_if_the_verdict_differs():
    """The cluster has no receipts."""
    shop = Shop(WRONG, withholds="verdict", result_checks="majority")
    shop.cluster.wait(shop.client.propose(b"buy"))
    ways.command(shop)
    shop.decide()
    assert not shop.shown
    assert shop.has_failed


@pytest.mark.slow_variants
@each(*READS, ways.late_background_query)
def test_read_is_repeated_if_the_state_is_replaced(way):
    """The receipt confirms the new state, and says nothing about the old one."""
    shop = asked(way, WRONG, withholds="receipt")
    shop.install_snapshot()
    shop.decide()
    assert shop.shown == {RIGHT}


@pytest.mark.parametrize("withheld", ["receipt", "verdict"])
def test_command_is_discarded_if_the_state_is_replaced(withheld):
    """The node applies the command again, and agrees with the leader this time."""
    shop = Shop(WRONG, withholds=withheld, result_checks="receipts" if withheld == "receipt" else "majority")
    shop.save(shop.node)
    ways.command(shop)
    replica = shop.node.replica
    shop.node.applier.state_machine.price = RIGHT
    shop.node.enter(lambda: replica.core.pipeline.rewind_to(replica.directory.snapshots.newest))
    shop.run()
    shop.decide()
    assert not shop.shown
    assert shop.has_failed


@pytest.mark.integration
@each(ways.query, ways.background_query, ways.delayed_snapshot)
def test_held_read_fails_at_its_deadline(way):
    """A later receipt sends no second reply."""
    shop = asked(way, withholds="receipt")
    shop.run(ways.TIMEOUT_SECONDS)
    shop.decide()
    assert not shop.shown
    assert shop.has_failed


@each(ways.command, ways.lease_query, ways.overtaking_background_query)
def test_leader_with_verdicts_holds_its_own_result(way):
    """It is released when the receipt is committed."""
    shop = asked(way, withholds="receipt", at=1)
    assert not shop.shown
    shop.decide()
    assert shop.shown == {RIGHT}


@pytest.mark.parametrize(
    ("options", "consistency"),
    [
        ({"at": 1, "result_checks": "receipts"}, Consistency.LINEARIZABLE),
        ({"result_checks": "majority"}, Consistency.LINEARIZABLE),
        ({}, Consistency.STALE),
    ],
    ids=["leader", "majority", "stale"],
)
def test_background_query_that_needs_no_receipt_waits_for_no_command(options, consistency):
    """The apply thread is busy with the purchase."""
    shop = Shop(**options)
    finish = ways.begin_in_background(shop, consistency=consistency)
    shop.node.slow_apply = 2.0
    shop.buy()
    ways.deliver(shop, finish())
    assert shop.shown


def test_background_query_is_not_blamed_for_a_slow_command():
    """It has returned in time, so correcting it would not help."""
    shop = Shop()
    result = ways.begin_in_background(shop)()
    shop.node.slow_apply = 30.0
    shop.buy()
    ways.deliver(shop, result)
    shop.run(8.0)
    assert "for the commands up to entry" in repr(shop.replies[-1])
