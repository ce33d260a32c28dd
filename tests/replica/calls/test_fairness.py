"""Whatever its timeout and the cost of its calls, a client keeps its share at the throttle."""

import math
from functools import partial
from typing import NamedTuple

import pytest

from octopii.replica.calls.throttle import Throttle
from tests.replica.calls.loaded_clusters import TIMEOUT, LoadedCluster, failures, seconds

pytestmark = pytest.mark.integration

COST = 0.1


class Program(NamedTuple):
    """A client whose threads each wait for a call, and then begin the next. They use the timeouts in turn."""

    threads: int
    timeouts: tuple[float, ...] = (TIMEOUT,)
    cost: float = COST
    reads: bool = False
    batch: int = 1

    def start(self, loaded, client):
        def call(timeout):
            if self.reads:
                begun = loaded.read(client, self.cost, timeout=timeout)
            else:
                commands = [b"%b %f" % (loaded.cluster.name(), self.cost) for _ in range(self.batch)]
                begun = client.propose(*commands, timeout=timeout)
            begun.on_end = lambda _: call(timeout)

        call(self.timeouts[0])
        for number in range(1, self.threads):  # later, so that the cost is known and each call is a request
            loaded.world.at(1 + number / 50, partial(call, self.timeouts[number % len(self.timeouts)]))


def run_programs(programs):
    """Return the longest wait and the errors of each program."""
    loaded = LoadedCluster()
    clients = [loaded.client() for _ in programs]
    for program, client in zip(programs, clients, strict=True):
        program.start(loaded, client)
    loaded.world.run(12)
    return [(longest_wait(loaded, client.calls), failures(client.calls)) for client in clients]


def longest_wait(loaded, calls):
    """A call that has not ended counts too."""
    return max(seconds(call) if call.done else loaded.world.now - call.started_at for call in calls)


MIXES = {
    "one patient thread": [Program(8), Program(1, (60,))],
    "many patient threads": [Program(4), Program(16, (60,))],
    "patient threads beside a crowd": [*[Program(1)] * 8, Program(16, (60,))],
    "default beside a short timeout": [Program(4, (3,)), Program(8)],
    "four timeouts": [Program(3, (4,)), Program(3), Program(3, (60,)), Program(3, (600,))],
    "no timeout": [Program(8), Program(8, (math.inf,))],
    "mixed timeouts in one client": [Program(8), Program(8, (60, TIMEOUT))],
    "patient queries": [Program(8), Program(8, (60,), reads=True)],
    "impatient queries": [Program(8, reads=True), Program(8, (60,))],
    "patient batches": [Program(8), Program(2, (60,), batch=5)],
    "impatient batches": [Program(2, batch=5), Program(8, (60,))],
    "cheap patient calls": [Program(2, cost=0.7), Program(10, (60,), cost=0.02)],
    "costly patient calls": [Program(8, cost=0.05), Program(2, (60,), cost=0.5)],
    "a timeout of a second beside costly calls": [Program(3, (1,), cost=0.05), Program(2, (60,), cost=0.3)],
    "costly calls beside an impatient crowd": [*[Program(1, (2,), cost=0.03)] * 20, Program(1, (60,), cost=1.0)],
    "costly calls beside a crowd of cheap ones": [*[Program(1, cost=0.03)] * 20, Program(1, cost=1.0)],
}


@pytest.mark.parametrize("mix", MIXES)
def test_client_waits_at_most_twice_as_long_as_without_the_throttle(mix, monkeypatch):
    """A call that has been admitted cannot be overtaken, so the longest request comes on top."""
    programs = MIXES[mix]
    throttled = run_programs(programs)
    monkeypatch.setattr(Throttle, "take", lambda *_: False)
    plain = run_programs(programs)
    longest_request = max(each.cost * each.batch for each in programs)
    for (wait, errors), (plain_wait, _) in zip(throttled, plain, strict=True):
        assert not errors
        assert wait < 2 * plain_wait + longest_request


def begin_import(loaded, work_seconds):
    """Return the calls of a client that begins all of them within a second."""
    write = partial(loaded.write, cost=COST, timeout=600)
    client = loaded.client()
    loaded.cluster.wait(write(client))
    return loaded.offer(write, [client], work_seconds / COST, 1)


def test_patient_client_keeps_its_share_beside_an_import():
    """Its calls are neither the oldest nor the most urgent."""
    loaded = LoadedCluster()
    begin_import(loaded, 20)
    loaded.world.run(1)
    patient = loaded.client()
    Program(4).start(loaded, loaded.client())
    Program(1, (60,), cost=3 * COST).start(loaded, patient)
    loaded.world.run(15)
    assert longest_wait(loaded, patient.calls) < 3


def test_import_causes_no_overload():
    """The other client needs more than its half of the time."""
    loaded = LoadedCluster()
    other = loaded.client()
    begin_import(loaded, 20)
    calls = loaded.offer(partial(loaded.write, cost=COST, timeout=4), [other], 0.8 / COST, 20, after=1)
    loaded.world.run(21)
    assert not failures(calls)


def test_import_does_not_prolong_the_overload_of_a_burst():
    """The steady callers need more than half of the time, so they could not recover while the import had the rest."""
    loaded = LoadedCluster()
    callers = [loaded.client() for _ in range(3)]
    write = partial(loaded.write, cost=COST, timeout=2)
    rows = begin_import(loaded, 30)
    loaded.offer(write, callers, 0.85 / COST, 10)
    burst = loaded.offer(write, callers, 30 / COST, 0.1, after=5)
    later = loaded.offer(write, callers, 0.85 / COST, 20, after=10)
    loaded.world.run(32)
    assert failures(burst)
    assert not failures(later)
    assert not failures(rows)


def test_import_with_few_calls_in_flight_keeps_steady_callers_quick():
    """The manual names this remedy. With 100 calls in flight, these callers wait for half of their timeout."""
    loaded = LoadedCluster()
    importer = loaded.client()
    Program(2, (600,)).start(loaded, importer)
    calls = loaded.offer(partial(loaded.write, cost=COST), [loaded.client()], 0.7 / COST, 30)
    loaded.world.run(30)
    assert longest_wait(loaded, calls) < TIMEOUT / 10
    assert loaded.goodput(importer.calls[1:], 30) > 0.25


def test_import_gets_half_of_the_time_in_an_overload():
    """No time is wasted on calls that fail."""
    loaded = LoadedCluster()
    flood = loaded.offer(partial(loaded.write, cost=COST, timeout=3), [loaded.client()], 3 / COST, 25)
    rows = begin_import(loaded, 20)
    loaded.world.run(25)
    assert 0.4 < loaded.goodput(rows, 25) < 0.6
    assert loaded.goodput(flood + rows, 25) > 0.9


def test_patient_client_keeps_its_share_beside_two_overloaded_timeouts():
    """The calls with the middle timeout are nearly always urgent."""
    loaded = LoadedCluster()
    for timeout in (2, 5, 60):
        calls = loaded.offer(partial(loaded.write, cost=COST, timeout=timeout), [loaded.client()], 1 / COST, 20)
    loaded.world.run(20)
    assert loaded.goodput(calls, 20) > 0.35


def test_short_timeout_keeps_its_share_beside_costly_patient_calls():
    """Shedding keeps its waiting calls younger than the last admission of each patient client."""
    loaded = LoadedCluster()
    short = loaded.offer(partial(loaded.write, cost=COST, timeout=2), [loaded.client()], 1.5 / COST, 20)
    loaded.offer(partial(loaded.write, cost=0.5, timeout=60), [loaded.client(), loaded.client()], 3, 20)
    loaded.world.run(20)
    assert loaded.goodput(short, 20) > 0.35


def test_patient_client_waits_no_longer_than_the_others_in_an_overload():
    """They wait for their whole timeout at most."""
    loaded = LoadedCluster()
    patient = loaded.client()
    loaded.offer(partial(loaded.write, cost=COST, timeout=3), [loaded.client()], 3 / COST, 20)
    Program(8, (60,)).start(loaded, patient)
    loaded.world.run(20)
    assert longest_wait(loaded, patient.calls) < 3 + 2 * 8 * COST


def test_burst_keeps_its_place_beside_an_occasional_short_timeout():
    """If that timeout gave the later burst its share, the earlier one would fail."""
    loaded = LoadedCluster()
    first, second, poller = (loaded.client() for _ in range(3))
    loaded.offer(partial(loaded.read, cost=0.0001, timeout=1), [poller], 20, 10)
    burst = loaded.offer(partial(loaded.write, cost=COST), [first], 90, 1)
    loaded.offer(partial(loaded.write, cost=COST, timeout=60), [second], 60, 1, after=1)
    loaded.world.run(11)
    assert all(call.result for call in burst)


def overload_by_pollers(loaded, duration):
    """Return sixty clients that each call every two seconds, which is three times the capacity."""
    pollers = [loaded.client() for _ in range(60)]
    loaded.offer(partial(loaded.write, cost=COST), pollers, 3 / COST, duration)
    return pollers


def test_occasional_client_stays_quick_beside_a_refused_crowd():
    """Clients that have had no admission for a while do not count as occasional ones."""
    loaded = LoadedCluster()
    occasional = [loaded.client() for _ in range(12)]
    overload_by_pollers(loaded, 40)
    calls = loaded.offer(partial(loaded.write, cost=COST), occasional, 1, 24, after=15)
    loaded.world.run(40)
    assert not failures(calls)
    assert max(map(seconds, calls)) < 0.6


@pytest.mark.parametrize("other_timeout", [TIMEOUT, TIMEOUT / 2])
def test_poller_gets_its_share_of_a_lasting_overload(other_timeout):
    """Its calls all arrive at the same time between two rounds of shedding. An equal share is about three calls."""
    loaded = LoadedCluster()
    pollers = overload_by_pollers(loaded, 40)
    loaded.offer(partial(loaded.write, cost=COST, timeout=other_timeout), [loaded.client()], 2, 40)
    loaded.world.run(40)
    for poller in pollers:
        assert sum(call.started_at > loaded.world.now - 20 for call in poller.calls if call.result) >= 2
