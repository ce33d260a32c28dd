"""SQL in the profile `rollouts`: open transactions and their rows survive switches of the program."""

import pytest

from octopii.sim import SimulationFailed
from tests.mutants import deploys
from tests.mutants.planting import Mutant, planted
from tests.sim.sql_programs import run_sql
from tests.support.sampling import sample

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


@pytest.mark.heavy
def test_whole_runs_pass_with_new_seeds(sweep):
    """The same in runs that no test has tried before."""
    sweep(run_sql)


def forget_the_upload(right):
    """A member that loads a snapshot lacks the statements that an open transaction has sent ahead."""
    return lambda data: (right(data)[0], data[:0])


def drop_any_upload(_right):
    """All members delete these statements at a compaction, although their transaction has the turn."""
    return lambda database: setattr(database._octopii_file, "upload", None)


def commit_no_upload(right):
    """All members acknowledge a transaction that has sent statements ahead, but roll it back."""
    return lambda trial, time: right(trial, time) if trial._upload is None else trial.end()


_SQL = "octopii.sql"
BUGS = {
    Mutant("an upload is rolled back", 27, "octopii.sql.engine.trial:Trial.commit", commit_no_upload): "rows instead",
    Mutant(
        "a compaction drops the upload", 27, f"{_SQL}.state_machine:SqliteStateMachine.compact", drop_any_upload
    ): "has the turn",
    Mutant(
        "a snapshot lacks the upload", 27, f"{_SQL}.database_file:split_snapshot", forget_the_upload
    ): "state-machine safety",
    next(each for each in deploys.MUTANTS if "foreign commands" in each.name): "acknowledged state|machine safety",
}
"""Each bug, and a part of the failure's text. With the first two bugs, all replicas agree."""


@pytest.mark.parametrize("mutant", sample(BUGS, integration=list(BUGS)[:1]), ids=lambda mutant: mutant.name)
def test_a_run_finds_a_bug(mutant):
    """The checks of the transactions, and those of the simulator, can fail."""
    with planted(mutant), pytest.raises(SimulationFailed, match=BUGS[mutant]):
        all(run_sql(seed, **SHORT) for seed in range(SEEDS))
