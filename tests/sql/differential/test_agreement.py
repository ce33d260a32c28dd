"""SQL has the same results whatever a member's connections have run before, and those of plain SQLite."""

import ast
import dataclasses
import os
import random
import subprocess
import sys
from contextlib import closing

import apsw
import pytest

from tests.releases.commits import ROOT, unpack_source
from tests.releases.history import require_history
from tests.sql.differential.comparison import Comparison, lower_limits
from tests.sql.differential.members import replay
from tests.sql.differential.workloads import SHORT_FUNCTIONS, TOPICS, calls
from tests.support.sampling import representatives


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    lower_limits(monkeypatch)


def compare(directory, seed, topics, rounds, **options):
    comparison = Comparison(directory, seed, topics, **options)
    for _ in range(rounds):
        comparison.run(transactions=25)
    return comparison


@pytest.mark.slow_variants
@pytest.mark.parametrize("topic", TOPICS)
def test_databases_agree(tmp_path, topic):
    """A short run for each topic."""
    assert compare(tmp_path, 0, [topic], rounds=1).counts["Commit"]


@pytest.mark.heavy
@pytest.mark.parametrize("seed", range(1, 21))
@pytest.mark.parametrize("topic", TOPICS)
def test_databases_agree_in_a_long_run(tmp_path, topic, seed):
    """Some seeds add other topics to the same transactions."""
    others = random.Random(f"{topic} {seed}").sample(list(TOPICS), max(0, seed % 4 - 1))
    assert compare(tmp_path, seed, [topic, *others], rounds=8).counts["Commit"]


@pytest.mark.heavy
@pytest.mark.parametrize("topics", [1, 2, 3])
def test_databases_agree_with_new_seeds(sweep, tmp_path_factory, topics):
    """The seed chooses the topics that the transactions mix."""

    def check(seed):
        chosen = random.Random(seed).sample(list(TOPICS), topics)
        compare(tmp_path_factory.mktemp("databases"), seed, chosen, rounds=4)

    sweep(check)


@pytest.mark.heavy
def test_databases_agree_after_a_row_without_a_word(tmp_path):
    """A sweep has found this seed."""
    assert compare(tmp_path, 946042035, ["contentless fts5", "rtree", "external fts5"], rounds=4).counts["Commit"]


@pytest.mark.slow
@pytest.mark.parametrize("name", representatives(SHORT_FUNCTIONS, "substr", "max"))
def test_short_function_has_the_same_result_on_either_thread(tmp_path, name):
    """It is read and stored, with values and arguments around the lower limit of the node's thread."""
    comparison = Comparison(tmp_path, 0, ["functions"])
    for call in calls(name):
        select = f"SELECT :id, {call} FROM note WHERE id = :id"
        for _ in range(4):
            comparison.run_transaction([select, f"REPLACE INTO value {select}"] * 6)
            comparison.compare_rows()
    assert bool(comparison.counts["quick Read"] and comparison.counts["quick Continue"]) is (name != "substr")


@pytest.mark.integration
def test_comparison_takes_every_way(tmp_path):
    """Otherwise its agreement would prove little."""
    assert set(compare(tmp_path, 0, ["limits"], rounds=6).counts) == {
        "Execute", "Commit", "Upload", "NeedsTry", "Result", "PagedResult", "Failure", "quick Read", "quick Continue",
    }  # fmt: skip


CAPPED = """
import pathlib, resource, sys, pytest
from tests.sql.differential.comparison import Comparison, lower_limits
resource.setrlimit(resource.RLIMIT_DATA, (300 << 20, 300 << 20))
lower_limits(pytest.MonkeyPatch())
comparison = Comparison(pathlib.Path(sys.argv[1]), 0, ["mistakes", "triggers"])
comparison.run(transactions=200)
assert comparison.counts["NeedsTry"] > 10
"""


@pytest.mark.integration
def test_mistakes_halt_no_member_with_little_memory(tmp_path):
    """The cap needs a process of its own."""
    assert subprocess.run([sys.executable, "-c", CAPPED, tmp_path], cwd=ROOT, check=False).returncode == 0


def test_workloads_have_every_kind_of_virtual_table():
    """A new version of apsw may bring another."""
    with closing(apsw.Connection("")) as connection:
        modules = connection.execute("PRAGMA module_list").get
    assert [name for name in modules if f" {name}" not in repr(TOPICS)] == []


REPLAY = """
import ast, sys, octopii.version
from tests.sql.differential.members import replay
assert octopii.version.CLUSTER_VERSION == {version}
print([replay(log, {version}) for log in ast.literal_eval(sys.stdin.read())])
"""


@pytest.mark.integration
@pytest.mark.parametrize(("release", "version"), [("1.4", 5), ("1.5", 6), ("1.6", 7)])
def test_earlier_cluster_version_replays_as_in_its_release(tmp_path, monkeypatch, release, version):
    """That includes the results that depend on what the connection has run."""
    require_history(release)
    unpack_source(release, tmp_path)
    mistakes = TOPICS["mistakes"]
    harmless = [sql for sql in mistakes.actions if "FROM area" not in sql]  # the others halt these releases
    monkeypatch.setitem(TOPICS, "mistakes", dataclasses.replace(mistakes, actions=harmless))
    logs = [  # version 5 refuses a statement with a new flag, so most topics go without them
        compare(tmp_path, seed, [topic], rounds=4, has_new_flags=topic in ("triggers", "renames")).log
        for seed, topic in enumerate(TOPICS)
    ]
    monkeypatch.undo()

    environment = os.environ | {"PYTHONPATH": os.pathsep.join([str(tmp_path), str(ROOT)])}
    program = REPLAY.format(version=version)
    output = subprocess.check_output([sys.executable, "-c", program], input=repr(logs), env=environment, text=True)
    released = ast.literal_eval(output)
    assert [replay(log, version) for log in logs] == released
    assert [replay(log, version + 1) for log in logs] != released
