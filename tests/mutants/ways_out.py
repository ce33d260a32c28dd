"""Known bugs on the ways that a result takes out of a node. Each comes with the test that has to see it."""

import math
from collections import deque
from functools import partial
from unittest import mock

from octopii.replica.core.agreement import Agreement
from tests.mutants.loading import load_tests
from tests.mutants.planting import Mutant, planted
from tests.mutants.receipts import do_nothing
from tests.replica.calls import ways_out as ways

WAYS_OUT_TESTS = load_tests("replica/calls/test_ways_out.py")


def believing(**facts):
    """The method of the node's `Agreement`, or of a part that asks it, sees these values there."""

    def build(right):
        def wrong(part, *arguments, **keywords):
            with mock.patch.multiple(part if isinstance(part, Agreement) else part._node.agreement, **facts):
                return right(part, *arguments, **keywords)

        return wrong

    return build


def ignore_verdicts(right):
    def on_applied(part, result):
        agreement = part._node.agreement
        with mock.patch.multiple(agreement, holds_commands=agreement.holds_reads, awaited_verdict=None):
            right(part, result)

    return on_applied


def ignore_unreported_entries(right):
    return lambda queue, result, unreported_index: right(queue, result)


def overlooking(queue):
    return believing(**{queue: deque()})


_AGREED = believing(holds_reads=False, holds_commands=False, _agreed_index=math.inf)

_HELD = WAYS_OUT_TESTS.test_result_is_held_until_its_receipt
_DECLINES = WAYS_OUT_TESTS.test_shortcut_declines_without_a_receipt
_JUDGED = WAYS_OUT_TESTS.test_command_is_held_until_its_verdict
_REPEATED = WAYS_OUT_TESTS.test_read_is_repeated_if_the_state_is_replaced
_DISCARDED = WAYS_OUT_TESTS.test_command_is_discarded_if_the_state_is_replaced

_OWNER = "core.agreement:Agreement."
_COMMANDS = "calls.proposals:ProposalQueue."
_QUERIES = "calls.reads:QueryQueue."
_CLAIMS = "calls.waiting_claims:WaitingClaims."
_SNAPSHOTS = "snapshot.snapshot_requests:SnapshotRequests."

_BUGS = {
    "a command without a receipt": (_COMMANDS + "on_applied", _AGREED, partial(_HELD, ways.command)),
    "a query without a receipt": (_QUERIES + "on_result", _AGREED, partial(_HELD, ways.query)),
    "an early reply without a receipt": (_QUERIES + "on_slow_query", _AGREED, partial(_HELD, ways.early_reply)),
    "a background query without a receipt": (
        _QUERIES + "_on_background_result",
        _AGREED,
        partial(_HELD, ways.background_query),
    ),
    "a shortcut without a receipt": (_QUERIES + "admits_at_once", _AGREED, _DECLINES),
    "a claim without a receipt": (_CLAIMS + "on_applied", _AGREED, partial(_HELD, ways.claim)),
    "a snapshot without a receipt": (_SNAPSHOTS + "on_snapshot", _AGREED, partial(_HELD, ways.delayed_snapshot)),
    "a command without a verdict": (_COMMANDS + "on_applied", ignore_verdicts, partial(_JUDGED, ways.command)),
    "a claim without a verdict": (_CLAIMS + "on_applied", ignore_verdicts, partial(_JUDGED, ways.claim)),
    "a receipt releases no command": (_OWNER + "on_receipts", overlooking("_commands"), partial(_HELD, ways.command)),
    "a receipt releases no query": (_OWNER + "on_receipts", overlooking("queries"), partial(_HELD, ways.query)),
    "a receipt releases no snapshot": (
        _OWNER + "on_receipts",
        overlooking("_snapshots"),
        partial(_HELD, ways.delayed_snapshot),
    ),
    "a verdict releases nothing": (_OWNER + "on_verdict", do_nothing, partial(_JUDGED, ways.command)),
    "a query outlives its state": (_OWNER + "on_restored", overlooking("queries"), partial(_REPEATED, ways.query)),
    "a snapshot outlives its state": (
        _OWNER + "on_restored",
        overlooking("_snapshots"),
        partial(_REPEATED, ways.delayed_snapshot),
    ),
    "a command outlives its state": (_OWNER + "on_restored", overlooking("_commands"), partial(_DISCARDED, "receipt")),
    "a command before its verdict outlives its state": (
        _OWNER + "on_restored",
        overlooking("_before_verdict"),
        partial(_DISCARDED, "verdict"),
    ),
    "a held query has no deadline": (
        _OWNER + "discard_queries",
        do_nothing,
        partial(WAYS_OUT_TESTS.test_held_read_fails_at_its_deadline, ways.query),
    ),
    "a background query overtakes an entry": (
        "calls.background:BackgroundQueue.on_result",
        ignore_unreported_entries,
        partial(_HELD, ways.overtaking_background_query),
    ),
    "a background query outlives its state": (
        _OWNER + "on_restored",
        believing(restores=0),
        partial(_REPEATED, ways.late_background_query),
    ),
}

MUTANTS = [Mutant(name, 28, f"octopii.replica.{target}", build) for name, (target, build, _) in _BUGS.items()]


def first_failure(mutant):
    """Return the assertion that fails with a bug, or None. Any other error means that the mutant no longer fits."""
    *_, check = _BUGS[mutant.name]
    try:
        with planted(mutant):
            check()
    except AssertionError as error:
        return f"ways out: {error}".splitlines()[0]
    return None
