"""The pure decision and its facts agree with the five methods that they replace. Only the collaborators are stubs."""

import itertools
import math
from collections import Counter
from types import SimpleNamespace as Stub

import pytest

from octopii.replica.integrity.contradictions import ContradictionHandler, _Step
from octopii.replica.integrity.recovery import Event, Step, decide
from octopii.replica.integrity.resync import Resync
from octopii.replica.integrity.verdicts import Verdicts
from octopii.wire.entries import ResultChecks

BOTH = (False, True)
STEPS = {
    _Step.WAIT: Step.WAIT,
    _Step.HALT: Step.HALT,
    _Step.ACCEPT: Step.SERVE_OWN_STATE,
    _Step.FETCH_SNAPSHOT: Step.TAKE_LEADERS_STATE,
}


def assign_all(axes):
    """Yield once for each combination. An axis is an object, one of its attributes, and the values for that."""
    (target, name, values), *rest = axes
    for value in values:
        setattr(target, name, value)
        yield from assign_all(rest) if rest else (None,)


def build():
    """Return the three real parts, and all that they read. Each index lies on both sides of its limit."""
    node = Stub(config=Stub(), raft=Stub(last_index=0, committed=20), availability=Stub(), clock=Stub(now=1))
    node.connected = {2}
    node.agreement = Stub(receipts=Stub(accepted_at=0))
    node.directory = Stub(membership=Stub(members=Stub(by_id=[2])), checkpoints=Stub(), identity=Stub(is_empty=False))
    health = Stub(reachable_voters=[3])
    health.is_working = lambda _: health.peer != "down"
    health.is_serving = lambda _: health.peer in ("lags", "agrees")
    health.applied_index = lambda _: 9 if health.peer == "lags" else 10
    health.halted_at = lambda _: health.halted
    pipeline = Stub(applied_index=10, dispatched_index=10)
    detector = Stub(may_have_majority=lambda _: detector.majority)
    catch_up = Stub()
    replay = Stub()
    resync = Resync(node, detector, pipeline, None, None, None)
    verdicts = Verdicts(node, Stub(proposals=None, cluster_upgrades=None), health, detector, None)
    verdicts.maybe_halt = lambda: None
    core = Stub(node=node, health=health, pipeline=pipeline)
    handler = ContradictionHandler(core, catch_up, replay, detector, resync, verdicts, None)
    axes = [
        (node.directory.checkpoints, "newest", [Stub(contradicted_at=each) for each in (10, 20, 21)]),
        (node.directory.membership, "newest", (Stub(index=9), Stub(index=10))),
        (node.config, "accept_replay", BOTH),
        (node.config, "on_divergence", ("halt", "resync")),
        (node.raft, "is_voter", BOTH),
        (node.availability, "standby", (None, Stub())),
        (node.availability, "failure", (None, *(Stub(index=9, is_between_programs=each) for each in BOTH))),
        (node.agreement.receipts, "checks", (ResultChecks.MAJORITY, ResultChecks.RECEIPTS)),
        (health, "peer", ("down", "unconfirmed", "lags", "agrees")),
        (health, "halted", (0, 9)),
        (health, "newest_given_up", (0, 10)),
        (detector, "majority", BOTH),
        (catch_up, "is_done", BOTH),
        (replay, "is_pending", BOTH),
        (replay, "has_never_served", BOTH),
        (handler, "_was_empty", BOTH),
        (handler, "_is_from_replay", BOTH),
        (handler, "_behind_at", (0, math.inf)),
    ]
    return handler, resync, verdicts, axes


@pytest.mark.heavy
@pytest.mark.timeout(1500)
def test_decision_equals_the_methods_in_all_combinations():
    """A resync has a state to lose only while it runs."""
    handler, resync, verdicts, axes = build()
    node = handler._node
    cases = list(itertools.product((None, Stub(last=9, logged_at=10)), ((0, False), (11, False), (11, True))))
    count = Counter()
    for _ in assign_all(axes):
        for found, (needed_index, has_state_to_lose) in cases:
            handler.current = node.agreement.contradiction = found
            resync._needed_index = needed_index
            resync.has_state_to_lose = has_state_to_lose
            facts = handler._gather_facts()
            count["combinations"] += 1

            if found is not None:
                assert decide(Event.DIFFERS_FROM_RECEIPT, facts) is STEPS[handler._decide(found)]
            keeps_state = decide(Event.SNAPSHOT_DUE, facts) is Step.WAIT
            assert keeps_state == handler._keeps_state()
            assert (resync.is_running and keeps_state) == resync.waits_for_operator

            verdicts.overruled = "a verdict"
            verdicts.on_confirmed()
            assert (decide(Event.DIFFERS_FROM_VERDICT, facts) is Step.SERVE_OWN_STATE) == (verdicts.overruled is None)

            if node.availability.failure is not None:
                resync._needed_index = 0
                resync.start(node.availability.failure, has_never_served=handler._replay.has_never_served)
                assert (decide(Event.HALTED, facts) is Step.TAKE_LEADERS_STATE) == resync.is_running
    assert count["combinations"] == 7_077_888
