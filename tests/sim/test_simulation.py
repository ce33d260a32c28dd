"""The simulator: fixed seeds of every profile, the same run for the same seed, and the detection of errors."""

import logging
import os
import random
import subprocess
import sys
from collections.abc import Iterable

import msgspec
import pytest

from octopii.errors import ConfigError
from octopii.machines import CounterStateMachine, RegistryStateMachine
from octopii.raft import RawNode
from octopii.sim import PROFILES, RunReport, Simulation, SimulationFailed, Workload, shrink
from octopii.sim.nemesis.faults import KINDS
from octopii.sim.nemesis.plan import create_plan
from octopii.sim.nemesis.profiles import SICK_KINDS
from octopii.state_machine import StateMachine
from tests.sim.specimens import (
    Counting,
    Fickle,
    Forgetful,
    NeverRight,
    NextStock,
    Restocking,
    Returning,
    Slotted,
    Stock,
    Transfers,
)
from tests.support.sampling import representatives, sample

SECONDS = 4.0
"""Simulated time with faults in the runs of each profile; `make sim` runs longer ones, and a thousand of them."""


@pytest.mark.parametrize("profile", representatives(PROFILES, "chaos", "crashes", "membership", "upgrade"))
def test_nothing_is_lost(profile: str) -> None:
    """No rule is violated at any step of any profile, and the history is linearizable."""
    outcome = Simulation(seed=0, profile=profile, seconds=SECONDS).run()
    assert outcome.calls > 0
    assert outcome.expected_loss is None or PROFILES[profile].expected_loss


@pytest.mark.heavy
@pytest.mark.parametrize("profile", PROFILES)
def test_profile_loses_nothing_with_new_seeds(sweep, profile):
    """The same in whole runs."""
    sweep(lambda seed: Simulation(seed=seed, profile=profile).run())


@pytest.mark.heavy
def test_new_member_takes_no_time_from_another_history(caplog):
    caplog.set_level("WARNING", "octopii")
    Simulation(seed=232559897, profile="old volumes").run()
    assert "has another history than its leader" in caplog.text


@pytest.mark.heavy
def test_member_with_lost_writes_returns_to_members_that_have_caught_up(caplog):
    caplog.set_level("WARNING", "octopii")
    Simulation(seed=873160105, profile="old volumes").run()
    assert "has another history than its leader" in caplog.text


@pytest.mark.heavy
def test_job_that_starts_just_before_a_migration_is_checked_at_its_time():
    assert Simulation(seed=222877637, profile="migrations").run().calls > 0


@pytest.mark.slow
def test_a_seed_decides_everything() -> None:
    """Two processes with different hash seeds have the same trace, byte for byte. Another seed has another trace."""
    program = (
        "import logging; logging.disable(50)\n"
        "from octopii.sim import Simulation\n"
        "for seed, profile in ((3, 'chaos'), (4, 'chaos'), (3, 'upgrade')):\n"
        "    print(Simulation(seed=seed, profile=profile, seconds=1.5).run().digest)\n"
    )
    digests = []
    for hash_seed in ("1", "4242"):
        ran = subprocess.run(
            [sys.executable, "-c", program],
            env={**os.environ, "PYTHONHASHSEED": hash_seed},
            capture_output=True,
            text=True,
            check=True,
        )
        digests.append(ran.stdout.split())
    assert digests[0] == digests[1]
    assert len(set(digests[0])) == 3


def test_every_kind_of_fault_is_injected_by_some_profile() -> None:
    """Every kind of fault is in some profile, and no profile names an unknown kind."""
    named = {kind for profile in PROFILES.values() for kind in profile.rates}
    assert named | set(SICK_KINDS) == set(KINDS)


def test_a_plan_can_be_reduced() -> None:
    """Fewer members, less time and fewer faults do not change the rest of the plan."""
    whole = create_plan(5, "chaos")
    cut = create_plan(5, "chaos", members=1, seconds=3.0, faults=frozenset({0, 1}))
    assert cut.members == 1
    assert sum(cut.rounds) == pytest.approx(3.0)
    assert set(cut.faults) <= {fault for fault in whole.faults if fault.number in (0, 1)}
    same = msgspec.structs.replace(cut, members=whole.members, rounds=whole.rounds, faults=whole.faults)
    assert same == whole


def test_a_seed_has_the_same_plan_in_the_group_all() -> None:
    """`all` uses the profiles in turn. A seed has the same plan there as with its own profile."""
    names = [create_plan(seed, "all").profile_name for seed in range(len(PROFILES))]
    assert names == list(PROFILES)
    assert create_plan(7, "all") == create_plan(7, names[7])


def test_a_profile_that_does_not_exist_is_an_error() -> None:
    """The error lists the known profiles."""
    with pytest.raises(ConfigError, match="choose one of calm, network"):
        create_plan(0, "weather")
    with pytest.raises(ConfigError, match="from 1 to 7"):
        create_plan(0, "calm", members=8)
    for seconds in (-1.0, float("nan")):
        with pytest.raises(ConfigError, match="0 or more"):
            create_plan(0, "calm", seconds=seconds)


def test_a_state_machine_without_a_workload_is_an_error() -> None:
    """The simulator cannot know which commands to send."""
    with pytest.raises(ConfigError, match="Fickle"):
        Simulation(Fickle)


@pytest.mark.slow
def test_a_state_machine_of_the_user_runs() -> None:
    """A state machine and a workload are enough. Without a model, the history is not checked."""
    outcome = Simulation(CounterStateMachine, workload=Transfers, seed=1, profile="crashes", seconds=SECONDS).run()
    assert isinstance(outcome, RunReport)
    assert outcome.verdict == "not checked"


@pytest.mark.parametrize("state_machine", [CounterStateMachine, RegistryStateMachine])
def test_the_state_machines_of_the_package_have_workloads(state_machine: type[StateMachine]) -> None:
    """Counters and registries need no workload, and their histories are checked."""
    assert Simulation(state_machine, seed=1, profile="chaos", seconds=SECONDS).run().verdict == "linearizable"


@pytest.mark.slow
@pytest.mark.parametrize("profile", sample(PROFILES, "calm", "chaos", "crashes", "upgrade"))
def test_a_typed_state_machine_runs_under_every_profile(profile: str) -> None:
    """No error is found in a correct state machine with typed commands, queries, declared errors and snapshots."""
    outcome = Simulation(Stock, workload=Restocking, upgrade=NextStock, seed=1, profile=profile, seconds=SECONDS).run()
    assert outcome.calls > 0
    assert outcome.verdict in ("linearizable", "unknown") or PROFILES[profile].expected_loss


@pytest.mark.heavy
@pytest.mark.parametrize("profile", ["all", "rollouts"])
def test_typed_state_machine_runs_with_new_seeds(sweep, profile):
    """The same in whole runs."""
    sweep(lambda seed: Simulation(Stock, workload=Restocking, upgrade=NextStock, seed=seed, profile=profile).run())


@pytest.mark.heavy
def test_rollback_beside_an_earlier_accepted_replay_keeps_the_state():
    simulation = Simulation(Stock, workload=Restocking, upgrade=NextStock, seed=232559906, profile="rollouts")
    assert simulation.run().faults["rollback"] > 0


@pytest.mark.slow
def test_the_next_version_may_have_more_commands_and_more_state() -> None:
    """A rolling upgrade activates the new command on all replicas and on the reference."""
    Simulation(Stock, workload=Returning, upgrade=NextStock, seed=1, profile="upgrade").run()
    assert len(Returning.returned) > 1
    assert min(Returning.returned) == max(Returning.returned) > 0


@pytest.mark.slow
@pytest.mark.parametrize("profile", sample(PROFILES, "chaos", "upgrade"))
def test_the_simulator_does_not_modify_state_machines(profile: str) -> None:
    """The simulator sets no attribute on a state machine, so one that accepts only its own attributes runs."""
    assert Simulation(Slotted, workload=Counting, seed=1, profile=profile, seconds=3.0).run().calls > 0


def failure_of(simulation: Simulation, seeds: int = 30) -> SimulationFailed:
    """Return the failure of the first seed that fails."""
    for seed in range(seeds):
        plan = create_plan(seed, simulation.plan.profile_name)
        try:
            simulation.replay(plan).run()
        except SimulationFailed as failure:
            return failure
    raise AssertionError("no seed failed")


@pytest.mark.slow
def test_a_snapshot_that_forgets_is_found() -> None:
    """A state machine whose `restore` loses data fails, and the report has the command that repeats the run."""
    failure = failure_of(Simulation(Forgetful, workload=Transfers, profile="crashes"))
    assert failure.rule == "state-machine safety"
    assert str(failure).endswith(f"to repeat this run: {failure.report.command}")
    assert (
        "--state-machine tests.sim.specimens:Forgetful --workload tests.sim.specimens:Transfers"
        in failure.report.command
    )


@pytest.mark.slow
def test_a_state_machine_that_is_not_deterministic_is_found() -> None:
    """If results differ between replicas, the run fails at that command."""
    failure = failure_of(Simulation(Fickle, workload=Counting, profile="crashes"))
    assert failure.rule == "state-machine safety"
    assert "b'count' gave" in str(failure)


@pytest.mark.slow
def test_a_check_of_the_workload_runs_in_the_quiet_phase() -> None:
    """If `check_states` of the workload raises an error, the run fails."""
    with pytest.raises(SimulationFailed, match="the books do not balance") as caught:
        Simulation(CounterStateMachine, workload=NeverRight, seed=2, profile="calm", seconds=SECONDS).run()
    assert "faults end" in str(caught.value)


class Words(Transfers):
    """Returns text instead of bytes."""

    def command(self, rng: random.Random) -> str:  # type: ignore[override]
        """Increment a counter."""
        return "INC name-1"


class Nothing(Transfers):
    """Returns None instead of a command."""

    def command(self, rng: random.Random) -> None:  # type: ignore[override]
        """Return nothing."""


class Broken(Transfers):
    """Raises an error."""

    def command(self, rng: random.Random) -> bytes:
        """Divide by zero."""
        return b"%d" % (1 // 0)


def run_briefly(workload: type[Workload]) -> RunReport:
    """Run the simulator with counters for a short time."""
    return Simulation(CounterStateMachine, workload=workload, seed=1, profile="calm", seconds=1.0).run()


@pytest.mark.slow
def test_a_workload_may_return_text() -> None:
    """Text is encoded as UTF-8, as by nodes and clients."""
    assert run_briefly(Words).calls > 0


def test_an_invalid_command_of_a_workload_is_named() -> None:
    """The error names the workload, its method, and the returned value."""
    with pytest.raises(SimulationFailed, match=r"Nothing\.command\(\) returned None"):
        run_briefly(Nothing)
    with pytest.raises(SimulationFailed, match=r"Workload must define command\(\)"):
        run_briefly(Workload)


def test_an_error_in_a_workload_is_reported_with_its_line() -> None:
    """The report has the line of the user's code that raised the error, and no lines of the simulator."""
    with pytest.raises(SimulationFailed) as caught:
        run_briefly(Broken)
    text = str(caught.value)
    assert "ZeroDivisionError" in text.splitlines()[0]
    assert "test_simulation.py" in text
    assert 'return b"%d" % (1 // 0)' in text
    assert "sim/traffic/workload.py" not in text


@pytest.mark.integration
def test_the_log_output_of_simulated_nodes_is_dropped_by_default(caplog: pytest.LogCaptureFixture) -> None:
    """A run has no log output unless the logger has a level, and does not change the level."""
    logger = logging.getLogger("octopii")
    Simulation(seed=3, profile="membership").run()
    assert caplog.records == []
    assert logger.level == logging.NOTSET
    with caplog.at_level(logging.WARNING, logger="octopii"):
        Simulation(seed=3, profile="membership").run()
        assert logger.level == logging.WARNING
    assert "was removed from the cluster" in caplog.text


def test_a_failure_shrinks_to_what_it_needs() -> None:
    """The smallest failure violates the same rule with fewer faults or nodes, and its plan fails again."""
    simulation = Simulation(Forgetful, workload=Transfers, seed=9, profile="crashes", seconds=2.0)
    with pytest.raises(SimulationFailed) as caught:
        simulation.run()
    failure = caught.value
    smallest = shrink(simulation, failure)
    assert smallest.rule == failure.rule
    assert len(smallest.plan.faults) <= 2 < len(failure.plan.faults)
    assert smallest.plan.members <= failure.plan.members
    with pytest.raises(SimulationFailed) as again:
        simulation.replay(smallest.plan).run()
    assert str(again.value) == str(smallest)


@pytest.mark.integration
def test_bursts_reach_spare_members(monkeypatch: pytest.MonkeyPatch) -> None:
    """Leaders often defer entries in this profile. In the others, commits rarely follow each other quickly enough."""
    send_deferred, behind = RawNode.send_deferred, list[int]()

    def count_and_send(raft: RawNode, members: Iterable[int]) -> None:
        peers = raft.status().peers
        behind.extend(peer for peer in members if peer in raft.deferred_appends and peers[peer].next < raft.last_index)
        send_deferred(raft, members)

    monkeypatch.setattr(RawNode, "send_deferred", count_and_send)
    for seed in range(6):  # a single run has 0 to 11
        if len(behind) < 5:
            Simulation(seed=seed, profile="bursts", members=3, seconds=SECONDS).run()
    assert len(behind) >= 5
