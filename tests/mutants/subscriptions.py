"""Bugs of watches and observed queries, put back one at a time: lost, repeated or old results."""

import random
from collections.abc import Callable
from functools import partial
from typing import Any
from unittest.mock import patch

import msgspec

from octopii import StateMachine
from octopii.sim import RunReport, Simulation, Workload
from octopii.sim.traffic import watchers
from octopii.wire.entries import ApplyFailedResult
from tests.mutants.loading import load_tests
from tests.mutants.planting import Check, Mutant
from tests.mutants.replica import tests_of

CLIENT_TESTS = load_tests("client/core/test_subscriptions.py")
SUBSCRIPTIONS_TESTS = load_tests("replica/calls/test_subscriptions.py")
WATCHES_TESTS = load_tests("replica/calls/test_watches.py")

Function = Callable[..., Any]


def continue_after_what_has_arrived(right: Function) -> Function:
    """At a reconnect, a watch continues after the last change that has arrived, although its user did not get it."""

    def wrong(watch: Any) -> Any:
        watch.after = max(watch.after, watch._received or 0)
        return right(watch)

    return wrong


def continue_where_it_began(right: Function) -> Function:
    """At a reconnect, a watch continues where it began, and gets the changes since then again."""

    def wrong(watch: Any) -> Any:
        before = watch.after
        taken = right(watch)
        watch.after = before
        return taken

    return wrong


def skip_for_slow_clients(right: Function) -> Function:
    """A watch without room continues after the change that it had no room for."""

    def wrong(watches: Any, watch: Any, revision: int) -> None:
        right(watches, watch, watches._revision)

    return wrong


def ignore_failed_commands(right: Function) -> Function:
    """Observed queries do not run after a command that raised, although it may have changed the state."""

    def wrong(subscriptions: Any, result: Any) -> None:
        results = [batch for batch in result.results if not _has_failed(batch)]
        right(subscriptions, msgspec.structs.replace(result, results=results))

    return wrong


def _has_failed(batch: Any) -> bool:
    return all(isinstance(result, ApplyFailedResult) for result in batch.results or ())


def begin_at_once(right: Function) -> Function:
    """A subscription begins with whatever this node has applied."""

    def wrong(subscriptions: Any, origin: Any, request: Any) -> None:
        right(subscriptions, origin, request)
        for subscription in list(subscriptions._starting):
            subscriptions._source(subscription).add(subscription)

    return wrong


def trust_a_stale_node(right: Function) -> Function:
    """A node serves its subscriptions on, although it has heard from no leader for long."""

    def wrong(subscriptions: Any) -> None:
        subscriptions._fresh_at = subscriptions._node.clock.now
        right(subscriptions)

    return wrong


class RaisingStateMachine(StateMachine):
    """Every command changes the state, and then raises an exception."""

    def __init__(self) -> None:
        self.count = 0

    def apply(self, command: bytes) -> bytes:
        """Count the command."""
        self.count += 1
        raise RuntimeError(f"command {command!r} was counted")

    def query(self, _command: bytes) -> bytes:
        """Return the number of commands."""
        return b"%d" % self.count

    def snapshot(self) -> bytes:
        """Return the number of commands."""
        return b"%d" % self.count

    def restore(self, data: memoryview) -> None:
        """Continue with this number."""
        self.count = int(bytes(data))


class CountingWorkload(Workload):
    """Counts, and observes the number."""

    def command(self, _rng: random.Random) -> bytes:
        """Return a command that counts."""
        return b"count"

    def query(self, _rng: random.Random) -> bytes:
        """Return the query for the number."""
        return b"number"


class LargeValues(Simulation):
    """Many values are so large that a watch gets them alone."""

    def run(self) -> RunReport:
        """Run the simulation."""
        with patch.object(watchers, "LARGE_SHARE", 0.1):
            return super().run()


_CLIENT = "octopii.client.core.subscriptions:PendingWatch"
_NODE = "octopii.replica.calls.subscriptions:Subscriptions"

MUTANTS = [
    Mutant("change lost at a reconnect", 24, f"{_CLIENT}.request", continue_after_what_has_arrived),
    Mutant("change sent again after a reconnect", 24, f"{_CLIENT}.take", continue_where_it_began),
    Mutant(
        "change lost for a slow client",
        24,
        "octopii.replica.calls.watches:Watches._fall_behind",
        skip_for_slow_clients,
        simulation=LargeValues,
    ),
    Mutant(
        "no result after a command that raised",
        24,
        f"{_NODE}.on_applied",
        ignore_failed_commands,
        simulation=partial(Simulation, RaisingStateMachine, workload=CountingWorkload),
    ),
    Mutant("subscription begins with an old state", 24, f"{_NODE}._subscribe", begin_at_once),
    Mutant("stale node keeps its subscriptions", 24, f"{_NODE}.tick", trust_a_stale_node, profile="network"),
]


def families() -> dict[str, dict[str, Check]]:
    """Return the checks that may catch a mutant."""
    return {"named": tests_of(SUBSCRIPTIONS_TESTS) | tests_of(WATCHES_TESTS) | tests_of(CLIENT_TESTS)}
