"""`octopii sim`: a summary if all seeds pass, a report and status 1 if one fails."""

import subprocess
import sys
from pathlib import Path

import msgspec
import pytest
from rich.console import Console

from octopii.cli.sim import PLANNED_OFTEN, Summary
from octopii.sim import Simulation
from tests.cli.processes import invoke

ROOT = Path(__file__).resolve().parent.parent.parent


def run(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run the command in the project's directory, so that it can import the tests' state machines."""
    return subprocess.run(
        [sys.executable, "-m", "octopii", "sim", *arguments],
        cwd=ROOT,
        env={"PATH": "/usr/bin:/bin", "COLUMNS": "120"},
        capture_output=True,
        text=True,
        timeout=110,
        check=False,
    )


@pytest.mark.integration
def test_seeds_that_hold_end_with_a_summary() -> None:
    """Several seeds run in two processes. The exit status is 0, and two tables show the runs and the faults."""
    ran = run("--profile", "network", "--seeds", "2", "--first-seed", "10", "--jobs", "2", "--seconds", "2")
    assert ran.returncode == 0, ran.stderr + ran.stdout
    row = next(line for line in ran.stdout.splitlines() if "network" in line)
    assert row.split("│")[2].strip() == "2"
    assert "steps/s" in ran.stdout
    assert "message lost" in ran.stdout


@pytest.mark.heavy
def test_runs_can_be_cut_down() -> None:
    """`--seconds` and `--members` apply to every seed, so the runs take fewer steps."""
    steps = []
    for short in (("--seconds", "6", "--members", "5"), ("--seconds", "1", "--members", "3")):
        ran = run("--profile", "network", "--seeds", "1", *short)
        assert ran.returncode == 0, ran.stderr + ran.stdout
        row = next(line for line in ran.stdout.splitlines() if "network" in line)
        steps.append(int(row.split("│")[5].strip().replace(",", "")))
    assert steps[1] < steps[0] / 2


@pytest.mark.integration
def test_a_seed_that_fails_is_told_and_its_command_shows_it_again() -> None:
    """The exit status is 1, and the report has a command that fails in the same way. `--shrink` removes faults."""
    names = ("--state-machine", "tests.sim.specimens:Forgetful", "--workload", "tests.sim.specimens:Transfers")
    ran = run("--profile", "crashes", "--first-seed", "1", "--seeds", "1", "--seconds", "2", *names, "--shrink")
    assert ran.returncode == 1, ran.stderr + ran.stdout
    assert "1 seed failed:" in ran.stdout
    command = next(line for line in ran.stdout.splitlines() if line.startswith("to repeat this run: "))
    words = command.removeprefix("to repeat this run: octopii sim ").split()
    assert "--faults" in words
    again = run(*words)
    assert again.returncode == 1
    assert again.stderr == ""
    assert "1 seed failed:" in again.stdout
    assert command in again.stdout.splitlines()


def test_what_is_wrong_with_the_command_line_is_one_line() -> None:
    """An unknown profile or state machine, and one without a workload, are status 2."""
    for arguments, text in (
        (("--profile", "weather"), "choose one of calm"),
        (("--state-machine", "nowhere:Nothing"), "cannot import the module nowhere"),
        (("--state-machine", "tests.sim.specimens:Fickle"), "Fickle needs a workload"),
        (("--seed", "3", "--faults", "many"), "--faults"),
        (("--seconds", "-1"), "from 0 on, not -1"),
        (("--workload", "tests.sim.specimens:Choosy"), "Choosy() raised TypeError"),
        (("--seeds", "3", "--faults", "1,2"), "--faults needs --seed"),
    ):
        ran = invoke("sim", *arguments)
        assert ran.returncode == 2, ran.stdout
        assert text in ran.stderr.decode()
        assert len(ran.stderr.splitlines()) == 1


@pytest.mark.slow
def test_an_interrupted_sweep_ends_with_its_summary_and_can_be_continued() -> None:
    """Ctrl-C waits for the seeds that are running. The printed command continues with the next one."""
    names = (
        "--state-machine",
        "octopii.machines:CounterStateMachine",
        "--workload",
        "tests.sim.specimens:Interrupting",
    )
    ran = run("--profile", "calm", "--first-seed", "5", "--seeds", "9", "--seconds", "0.5", *names)
    assert ran.returncode == 130, ran.stderr + ran.stdout
    row = next(line for line in ran.stdout.splitlines() if "calm" in line)
    done = int(row.split("│")[2])
    assert 0 < done < 9
    arguments = f"--profile calm --first-seed {5 + done} --seeds {9 - done} {' '.join(names)} --seconds 0.5"
    assert ran.stdout.splitlines()[-1] == f"to continue: octopii sim {arguments}"


def test_a_kind_of_fault_that_never_comes_about_is_named() -> None:
    """A sweep fails if a kind of fault was planned often but never happened."""
    summary = Summary()
    report = Simulation(seed=1, profile="calm", seconds=0.5).run()
    planned = {"crash": PLANNED_OFTEN - 1, "kill": PLANNED_OFTEN, "pause": PLANNED_OFTEN}
    summary.add(msgspec.structs.replace(report, faults={"pause": 1}, planned=planned))
    assert summary.missing == ["kill"]


def test_undecided_seeds_are_named(capsys: pytest.CaptureFixture[str]) -> None:
    """If the checker reached its limit, the seed has neither passed nor failed, and the summary names it."""
    summary = Summary()
    report = Simulation(seed=3, profile="calm", seconds=0.5).run()
    for seed, verdict in ((3, "linearizable"), (4, "unknown"), (5, "not checked")):
        summary.add(msgspec.structs.replace(report, seed=seed, verdict=verdict))
    summary.print(Console(width=200))
    text = capsys.readouterr().out
    assert "2 seeds undecided, neither passed nor failed" in text
    assert "calm 4, calm 5" in text
    assert "calm 3" not in text
