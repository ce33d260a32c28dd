"""SQL in the profile `rollouts`: open transactions and their rows survive switches of the program."""

import pytest

from octopii.sim import SimulationFailed
from tests.mutants import deploys
from tests.mutants.planting import Mutant, planted
from tests.sampling import sample
from tests.sim.sql_programs import run_sql

SEEDS = 40
SHORT = {"members": 3, "seconds": 8}


@pytest.mark.integration
def test_a_transaction_stays_open_across_a_switch():
    """The runs pass all checks, up to the first in which the next program commits such a transaction."""
    assert any(run_sql(seed, **SHORT)[1] for seed in range(SEEDS))


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(SEEDS))
def test_whole_runs(seed):
    """Runs of every size and length pass all checks."""
    report, _ = run_sql(seed)
    assert report.calls > 0


def forget_the_upload(right):
    """A member that loads a snapshot lacks the statements that an open transaction has sent ahead."""
    return lambda data: (right(data)[0], data[:0])


def drop_any_upload(_right):
    """All members delete these statements at a compaction, although their transaction has the turn."""
    return lambda database: setattr(database, "_upload", None)


def commit_no_upload(right):
    """All members acknowledge a transaction that has sent statements ahead, but roll it back."""
    return lambda trial, time: right(trial, time) if trial._upload is None else trial.end()


_ADMITS = "octopii.replica.apply.gate:ProgramGate.admits"
_STATE_MACHINE = "octopii.sql.state_machine"
BUGS = {
    "an upload is rolled back": ("octopii.sql.engine.trial:Trial.commit", commit_no_upload, "rows instead of"),
    "a compaction drops the upload": (f"{_STATE_MACHINE}:SqliteStateMachine.compact", drop_any_upload, "has the turn"),
    "a snapshot lacks the upload": (f"{_STATE_MACHINE}:split_snapshot", forget_the_upload, "state-machine safety"),
    "a standby runs foreign commands": (
        _ADMITS,
        deploys.run_foreign_commands,
        "acknowledged state|state-machine safety",
    ),
}
"""The target, the bug, and a part of the failure's text. With the first two bugs, all replicas agree."""


@pytest.mark.parametrize("name", sample(BUGS, integration=list(BUGS)[:1]))
def test_a_run_finds_a_bug(name):
    """The checks of the transactions, and those of the simulator, can fail."""
    target, build, text = BUGS[name]
    with planted(Mutant(name, 27, target, build)), pytest.raises(SimulationFailed, match=text):
        all(run_sql(seed, **SHORT) for seed in range(SEEDS))
