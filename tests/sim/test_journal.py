"""Runs of a state machine that records everything, so that each call can be compared with its effect.

`Journal` mixes replicated time and random numbers into its state. So replicas that differ in these have different
states.
"""

import random
from collections import Counter
from collections.abc import Sequence

import pytest

from octopii.errors import ApplyFailed, CommandError
from octopii.sim import Operation, Query, Simulation, SimulationFailed, Workload
from tests.replica.journal import Journal, Ledger
from tests.support.sampling import sample

KIB = 1024


class Entries(Workload):
    """Appends names, each of them once. The state machine rejects some of them, and raises other errors for some."""

    def __init__(self) -> None:
        self._count = 0

    def command(self, rng: random.Random) -> bytes:
        """Return a name that was not used before."""
        self._count += 1
        kind = rng.choice((b"name", b"name", b"name", b"name", b"refuse", b"raise"))
        return b"%b-%d" % (kind, self._count)

    def query(self, rng: random.Random) -> bytes:
        """Query the number of names."""
        return b""

    def check_states(self, states: Sequence[Journal]) -> None:
        """Check that every replica has recorded the same."""
        assert len({(tuple(state.state.names), state.state.digest, state.state.compactions) for state in states}) == 1

    def check_history(self, history: Sequence[Operation], states: Sequence[Journal]) -> None:
        """Check that each successful command is recorded once, at the position in its result."""
        names = states[0].state.names
        counts = Counter(names)
        assert set(counts.values()) <= {1}
        asked = {operation.request for operation in history if not isinstance(operation.request, Query)}
        assert set(names) <= asked, "a call that was not applied is there, or one that nobody made"
        for operation in history:
            if isinstance(operation.request, Query) or operation.returned is None:
                continue
            if isinstance(operation.result, CommandError | ApplyFailed):
                assert operation.request not in counts
            else:
                assert names[int(operation.result) - 1] == operation.request


PROFILES = ("network", "crashes", "disk", "clocks", "membership", "chaos")


def _run(seed: int, profile: str, *, seconds: float | None = None) -> None:
    filler, frozen = (0, 3 * KIB, 20 * KIB)[seed % 3], seed % 2 == 0

    def state_machine() -> Journal:
        return Journal(Ledger(), filler=filler, frozen=frozen)

    Simulation(state_machine, workload=Entries, seed=seed, profile=profile, seconds=seconds).run()


@pytest.mark.parametrize("profile", sample(PROFILES, "chaos"))
def test_each_call_has_the_effect_that_its_caller_was_told(profile: str) -> None:
    """A successful call is applied once on every replica, and an unknown one at most once."""
    for seed in range(2):
        _run(100 + seed, profile)


@pytest.mark.parametrize("block", sample(range(50), integration=[0]))
def test_each_call_has_its_effect_in_short_runs(block: int) -> None:
    """The same in 500 shorter runs, of which `make integration` has 10."""
    _run_short(range(block * 10, block * 10 + 10))


def test_the_last_checks_wait_for_a_node_whose_stop_outlasts_the_faults() -> None:
    """In this run, it has applied everything, and then closes its log."""
    _run(26491, "crashes", seconds=2.0)


@pytest.mark.heavy
@pytest.mark.timeout(0)
@pytest.mark.parametrize("block", range(200))
def test_each_call_has_its_effect_in_20_000_short_runs(block: int) -> None:
    """The same in 20,000 shorter runs."""
    _run_short(range(10_000 + block * 100, 10_100 + block * 100))


@pytest.mark.heavy
@pytest.mark.parametrize("profile", PROFILES)
def test_each_call_has_its_effect_with_new_seeds(sweep, profile):
    """The same in shorter runs that no test has tried before."""
    sweep(lambda seed: _run(seed, profile, seconds=2.0))


def _run_short(seeds: range) -> None:
    """Run all seeds, and then report all failures."""
    failed = []
    for seed in seeds:
        try:
            _run(seed, PROFILES[seed % len(PROFILES)], seconds=2.0)
        except SimulationFailed as failure:
            failed.append(str(failure))
    assert not failed, "\n\n".join(failed)
