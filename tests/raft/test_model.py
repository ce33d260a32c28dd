"""Random schedules with 3 to 7 nodes: no fault violates an invariant of Raft.

`harness_schedule` has the schedules, and `harness_checks` the invariants.
"""

import re
from pathlib import Path

import pytest

from tests.mutants.planting import planted
from tests.mutants.raft import MUTANTS
from tests.raft.harness_schedule import Schedule, replay, run_seed, shrink
from tests.support.sampling import sample
from tests.support.scenarios import parse

FIXED_SEEDS = 200
CHUNK = 25
HEAVY_SEEDS = 10_000


@pytest.mark.slow
@pytest.mark.parametrize("first", sample(range(0, FIXED_SEEDS, CHUNK), 50, 75))
def test_schedules(first: int) -> None:
    """No step of any schedule violates an invariant, and at the end all members have the same state."""
    for seed in range(first, first + CHUNK):
        story = run_seed(seed)
        assert story is None, story


@pytest.mark.heavy
@pytest.mark.parametrize("first", range(FIXED_SEEDS, FIXED_SEEDS + HEAVY_SEEDS, 500))
def test_many_schedules(first: int) -> None:
    """The same for thousands of schedules."""
    for seed in range(first, first + 500):
        story = run_seed(seed)
        assert story is None, story


@pytest.mark.heavy
def test_schedules_hold_with_new_seeds(sweep):
    """The same for schedules that no test has tried before."""

    def check(seed):
        story = run_seed(seed)
        assert story is None, story

    sweep(check)


def test_a_seed_is_one_schedule() -> None:
    """The same seed gives the same commands and states. So do the commands alone."""
    one, other = Schedule(5), Schedule(5)
    assert one.run() is None
    assert other.run() is None
    assert one.lines == other.lines
    states = [(peer.applied, peer.digest, peer.term, peer.role) for peer in one.cluster.live()]
    assert states == [(peer.applied, peer.digest, peer.term, peer.role) for peer in other.cluster.live()]
    assert replay(one.lines) is None


@pytest.mark.slow
def test_schedules_reach_deep_states() -> None:
    """There are elections, commits, membership changes, snapshots and reads."""
    elections = committed = memberships = snapshots = reads = lost = 0
    for seed in range(20):
        schedule = Schedule(seed)
        assert schedule.run() is None
        checker = schedule.cluster.checker
        elections += len(checker.elections)
        committed += checker.commit
        memberships += len(checker.memberships)
        snapshots += schedule.cluster.installed
        reads += len(schedule.cluster.answered)
        lost += sum(line.startswith("crash") for line in schedule.lines)
    assert elections > 50
    assert committed > 500
    assert memberships > 30
    assert snapshots > 10
    assert reads > 25
    assert lost > 20


@pytest.mark.slow
def test_a_failing_schedule_is_shrunk_to_a_scenario(tmp_path, monkeypatch) -> None:
    """With a known bug, the report says how to repeat the failure, and has a smaller scenario that fails too."""
    monkeypatch.setattr("tempfile.tempdir", str(tmp_path))
    mutant = next(mutant for mutant in MUTANTS if mutant.name == "learner campaigns")
    with planted(mutant):
        for seed in range(FIXED_SEEDS):
            failure = Schedule(seed).run()
            if failure is not None:
                break
        assert failure is not None
        story = run_seed(seed)
        assert story is not None
        assert f"--seed {seed}" in story
        small = shrink(failure)
        assert small.rule == failure.rule
        assert len(small.lines) < len(failure.lines) / 2
        path = re.search(r"scenario file: (\S+)", story)
        assert path is not None
        commands = [block.command for block in parse(Path(path[1]).read_text(encoding="utf-8")) if block.command]
        again = replay(commands)
        assert again is not None
        assert again.rule == failure.rule
    assert replay(small.lines) is None
