"""A driver keeps its timer while `can_wait_until` says so, and no timeout becomes late by that."""

import math
import random

import pytest

from octopii.client.core.lease_keeper import HeldLease
from octopii.client.core.limits import ClientLimits, ConnectionSettings
from octopii.client.core.protocol import ClientProtocol
from octopii.wire.requests import PAUSED, Consistency, Failure, FailureKind, LeaderHint, Propose
from tests.client.model_cluster import Faults, ModelCluster


class TimedCluster(ModelCluster):
    """Drives its client as `ClientDriver` does, and compares the timer with `next_wake` after each poll."""

    def __init__(self, seed, limits):
        super().__init__(seed=seed)
        self.protocol = ClientProtocol(self.addresses, rng=random.Random(seed), limits=limits)
        self.timer = math.inf
        self.kept = 0
        self.is_paused = False

    def run(self, until):
        while True:
            self.carry_out(self.protocol.poll(self.now))
            wake = self.protocol.next_wake(self.now) or math.inf
            if self.protocol.can_wait_until(self.timer, self.now):
                assert self.timer <= max(wake, self.now), f"at {self.now}, the timer is late"
                self.kept += 1
            else:
                self.timer = min(self.timer, max(wake, self.now))
            event = self._events[0][0] if self._events else math.inf
            if min(event, self.timer) >= until:
                self.now = until
                return
            if event < self.timer:
                self.handle_next_event()
            else:
                self.now, self.timer = self.timer, math.inf
                self.protocol.tick(self.now)

    def serve(self, address, request):
        if self.is_paused and isinstance(request, Propose):
            self.reply(address, Failure(request_id=request.request_id, kind=FailureKind.OVERLOADED, detail=PAUSED))
        else:
            super().serve(address, request)


def run_schedule(seed):
    """Make calls, cancel them and hold leases, while nodes fail and the leader changes. Returns the cluster."""
    rng = random.Random(seed)
    connection = ConnectionSettings(connect_timeout=0.5, silence_timeout=rng.choice([0.2, 2.0, math.inf]))
    limits = ClientLimits(
        request_timeout=rng.choice([0.5, 2.0]), session_window_calls=rng.choice([2, 1000]), connection=connection
    )
    model, calls = TimedCluster(seed, limits), []
    protocol = model.protocol
    for _ in range(60):
        deadline, choice = model.now + rng.choice([0.05, 1.0, 5.0, 30.0]), rng.random()
        if choice < 0.05:
            model.faults = Faults(**{name: rng.choice([0.0, 0.0, 0.0, 0.3]) for name in vars(Faults())})
            model.frozen, model.hangs = rng.choices(["", "", "", *model.addresses], k=2)
            model.is_paused = rng.random() < 0.3
        elif choice < 0.2:
            model.leader = rng.randint(1, 3)
            for address in model._links:
                model.reply(address, LeaderHint(model.leader, model.address_of(model.leader)))
        elif choice < 0.3:
            for address in model._links:
                protocol.on_alive(address, model.now, is_progress=rng.random() < 0.5)
        elif choice < 0.4 and calls:
            protocol.cancel(calls.pop())
        elif choice < 0.42:
            calls.append(protocol.hold_lease(HeldLease(len(calls) + 1, rng.choice([0.5, 10.0])), now=model.now))
        elif choice < 0.6:
            calls.append(protocol.query([b"query"], consistency=Consistency.LINEARIZABLE, deadline=deadline))
        else:
            calls.append(protocol.propose([b"command"], deadline=deadline))
        model.run(model.now + rng.expovariate(rng.choice([1, 10, 100])))
    return model


@pytest.mark.slow
def test_kept_timer_is_never_later_than_the_next_wake():
    """This holds for deadlines, lost requests, silent nodes, delays, dials, pauses and leases."""
    kept = sum(run_schedule(seed).kept for seed in range(50))
    assert kept > 1000, "the timer has to be kept often"
