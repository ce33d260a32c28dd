"""The replicated SQLite database in simulated clusters, under every kind of fault."""

from collections.abc import Callable

import pytest

from octopii.sim import PROFILES, Simulation
from octopii.sql import SqliteStateMachine
from tests.sql.counter_table import (
    CounterTable,
)


def test_transactions_under_faults(simulation: Callable[..., object]) -> None:
    """Transactions take effect once and in order, and all members have the same rows."""
    simulation(SqliteStateMachine, workload=CounterTable, profile="chaos", seeds=1, seconds=4.0)


@pytest.mark.heavy
@pytest.mark.parametrize("profile", PROFILES)
def test_every_profile(simulation: Callable[..., object], profile: str) -> None:
    """The same in every profile of the simulator."""
    simulation(SqliteStateMachine, workload=CounterTable, profile=profile, seeds=5)


@pytest.mark.heavy
def test_transactions_take_effect_once_with_new_seeds(sweep):
    """The seed chooses the profile."""
    sweep(lambda seed: Simulation(SqliteStateMachine, workload=CounterTable, seed=seed, profile="all").run())
