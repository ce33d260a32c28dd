"""During a pause, a client probes with its oldest command, and the others wait for the outcome."""

import random
from concurrent.futures import Future

import pytest

from octopii.client.core.protocol import ClientLimits, ClientProtocol
from octopii.errors import ClusterPaused, TooLarge
from octopii.wire.requests import CACHED_RESULTS, PAUSED, Failure, FailureKind, Propose
from tests.client.model_cluster import ModelCluster, proposals

COMMANDS = [b"%d" % number for number in range(10)]


class PausedCluster(ModelCluster):
    """Answers proposals with `failures` until none are left. Each command has its own request, and none overtakes."""

    def __init__(self):
        super().__init__(seed=1, nodes=1)
        limits = ClientLimits(max_batch_commands=1)
        self.protocol = ClientProtocol(self.addresses, rng=random.Random(1), limits=limits)
        self.failures = [{"kind": FailureKind.OVERLOADED, "detail": PAUSED}] * 1000

    def _delay(self):
        return 0.001

    def serve(self, address, request):
        if isinstance(request, Propose) and self.failures:
            self.reply(address, Failure(request_id=request.request_id, **self.failures.pop()))
        else:
            super().serve(address, request)


def paused(deadline=30.0, waiters=None):
    """Return a cluster that has refused `COMMANDS` for a second, and the first call, which gets the arguments."""
    model = PausedCluster()
    first = model.protocol.propose(COMMANDS[:1], deadline=deadline, waiters=waiters)
    for command in COMMANDS[1:]:
        model.protocol.propose([command], deadline=30.0)
    model.run(1.0)
    return model, first


def test_client_repeats_only_its_oldest_command():
    """So the cost of a pause does not grow with the number of calls."""
    model, _ = paused()
    assert {request.batch.commands[0] for request in proposals(model)[len(COMMANDS) :]} == {COMMANDS[0]}


def test_short_pause_delays_a_command_for_little_longer_than_it_lasts():
    """The switch of a deploy is often that short. The time is that of the model."""
    model = PausedCluster()
    model.protocol.propose(COMMANDS[:1], deadline=30.0)
    model.run(0.08)
    model.failures.clear()
    model.run(0.11)
    assert model.applied == COMMANDS[:1]


def test_long_pause_gets_five_probes_a_second():
    """So that many waiting clients put little load on the leader."""
    model, _ = paused()
    before = len(proposals(model))
    model.run(model.now + 10.0)
    assert len(proposals(model)) - before == pytest.approx(50, abs=1)


@pytest.mark.parametrize("refusals", range(4))
def test_commands_keep_their_order_whenever_the_pause_ends(refusals):
    """It ends after this many further requests."""
    model, _ = paused()
    del model.failures[refusals:]
    model.run(2.0)
    assert model.applied == COMMANDS


def test_commands_follow_a_probe_that_fails():
    """Its error concerns only itself."""
    model, first = paused()
    model.failures = [{"kind": FailureKind.TOO_LARGE}]
    model.run(1.5)
    assert isinstance(model.outcomes[first], TooLarge)
    assert model.applied == COMMANDS[1:]


def test_commands_follow_a_probe_that_was_cancelled():
    """It gets no reply, because it is not sent."""
    waiter = Future()
    model, _ = paused(waiters=[waiter])
    waiter.cancel()
    model.failures.clear()
    model.run(1.5)
    assert model.applied == COMMANDS[1:]


def test_commands_follow_a_probe_that_has_timed_out():
    """The next command takes its place."""
    model, first = paused(deadline=0.5)
    model.failures.clear()
    model.run(1.5)
    assert isinstance(model.outcomes[first], ClusterPaused)
    assert model.applied == COMMANDS[1:]


@pytest.mark.parametrize(
    "refusal", [{"kind": FailureKind.VERSION_NOT_ACTIVE}, {"kind": FailureKind.OVERLOADED, "detail": CACHED_RESULTS}]
)
def test_commands_pass_a_probe_that_is_refused_again_and_again(refusal):
    """One of its tries was lost, so it goes on until its deadline."""
    model, _ = paused()
    model.failures = [refusal] * 1000 + [{"kind": FailureKind.CONNECTION_LOST}]
    model.run(3.0)
    assert {request.batch.commands[0] for request in proposals(model)[len(COMMANDS) :]} == set(COMMANDS)


def test_cancelled_command_frees_its_room_during_the_pause():
    """Calls of the store need that room."""
    model, _ = paused()
    waiter = Future()
    model.protocol.propose([b"cancelled"], deadline=30.0, waiters=[waiter])
    waiter.cancel()
    model.run(1.5)
    assert model.protocol.pending == len(COMMANDS)


def test_commands_keep_their_order_if_the_session_expires_during_the_pause():
    """That failure does not show that the pause has ended."""
    model, _ = paused()
    model.failures[3:] = [{"kind": FailureKind.SESSION_EXPIRED}]
    model.run(3.0)
    assert model.applied == COMMANDS
