"""A short run of the scenario with deploys, and tests of its checks."""

import asyncio
import itertools
import random
import re
import sys
from dataclasses import replace

import pytest

from tests.chaos.__main__ import DEPLOYS, arguments, scenarios
from tests.chaos.cluster import ROOT
from tests.chaos.deploys import hosts
from tests.chaos.deploys.checks import REFUSED, UNKNOWN, Job, State, contradictions, differences
from tests.chaos.deploys.rollouts import KINDS, rounds
from tests.chaos.deploys.run import deploys


def short_run():
    """Return the report of a deploy and a rollback, and all that the run has said."""
    said = []
    report = asyncio.run(deploys(minutes=0, seed=1, say=said.append))
    return report, "\n".join([report.text(), *said])


@pytest.mark.timeout(600)
@pytest.mark.heavy
def test_a_deploy_and_a_rollback_under_kills_lose_nothing():
    """The cluster, and the states that the archive restores, agree with all that was acknowledged."""
    report, text = short_run()
    assert report.passed, text
    assert report.events["programs that have served"] == 3, text
    assert report.events["kills at the hold"] + report.events["kills at the switch"] > 0, text
    assert report.events["holds after a pre-copy"] > 0, text
    assert report.events["restores of an earlier state"] == report.events["restores of the newest state"] == 1, text


BUGS = {
    "rows of a large transaction are lost": (
        "from octopii.sql.engine.trial import Trial; right = Trial.commit; "
        "Trial.commit = lambda trial, time: right(trial, time) if trial._upload is None else trial.end()",
        "sale large .* was answered with",
    ),
    "fences are ignored": (
        "import octopii.node, msgspec; from tests.mutants.planting import Mutant, planted; "
        "ignore = lambda right: lambda batch, *rest: right(msgspec.structs.replace(batch, fence=0), *rest); "
        "bug = planted(Mutant('', 25, 'octopii.replica.apply.conditions:check_conditions', ignore)); bug.__enter__()",
        "has a higher token",
    ),
}
"""Code that each node runs before it starts, and the problem that the run has to report."""


@pytest.mark.timeout(600)
@pytest.mark.heavy
@pytest.mark.parametrize("name", BUGS)
def test_a_run_finds_a_bug_that_all_nodes_have(monkeypatch, name):
    """The nodes agree, so only the comparison with what the callers know shows the bug."""
    bug, expected = BUGS[name]
    code = f"import sys; sys.path.append({str(ROOT)!r}); {bug}; {hosts.OCTOPII[-1]}"
    monkeypatch.setattr(hosts, "OCTOPII", [*hosts.OCTOPII[:-1], code])
    report, text = short_run()
    assert any(re.search(expected, problem) for problem in report.problems), text


def job(number, name):
    return Job(number, name, "succeeded", f"receipt for {name}")


ORDERS = [(1, "order 1", 0, 5), (2, "order 2", 2, 6)]
ROWS = [(1, "sale 1", 0, 77), (2, "statement 1", 2, 78)]
JOBS = [job(1, "order 1"), job(2, "order 2"), job(3, "sale 1"), job(4, "job 1")]
STATE = State(ORDERS, ROWS, JOBS, {"key": b"value"})
OUTCOMES = {record[1]: record for record in ORDERS + ROWS} | {"job 1": 4, "order 3": REFUSED, "order 4": UNKNOWN}


@pytest.mark.parametrize(
    ("change", "expected"),
    [
        ({}, []),
        ({"orders": [*ORDERS, (3, "order 4", 2, 0)], "jobs": [*JOBS, job(5, "order 4")]}, []),
        ({"orders": [*ORDERS, (3, "order 4", 2, 0)]}, ["order 4 lacks its job"]),
        ({"orders": [*ORDERS, (3, "order 3", 2, 0)], "jobs": [*JOBS, job(5, "order 3")]}, ["order 3 was answered"]),
        ({"orders": [*ORDERS, (3, "order 4", 2, 5)], "jobs": [*JOBS, job(5, "order 4")]}, ["has a higher token"]),
        ({"orders": [(1, "order 1", 2, 5), ORDERS[1]]}, ["order 1 was answered"]),
        ({"rows": ROWS[:1]}, ["statement 1 was answered"]),
        ({"rows": [*ROWS, ROWS[1]]}, ["statement 1 was applied 2 times"]),
        ({"rows": [*ROWS, (3, "statement 2", 2, 0)]}, ["statement 2 was never sent"]),
        ({"jobs": JOBS[:3]}, ["job 1 was answered"]),
        ({"jobs": [*JOBS, job(5, "sale 1")]}, ["sale 1 has 2 jobs"]),
        ({"jobs": [*JOBS, job(5, "order 3")]}, ["order 3 has a job, but was not applied"]),
        ({"jobs": [*JOBS[:3], JOBS[3]._replace(result=None)]}, ["job 1 has the result None"]),
    ],
)
def test_a_state_must_agree_with_the_outcomes(change, expected):
    """Only a write with an unknown outcome may be there or not, and each write is there with all its effects."""
    found = contradictions(replace(STATE, **change), OUTCOMES)
    assert len(found) == len(expected), found
    assert all(text in problem for text, problem in zip(expected, found)), found


@pytest.mark.parametrize("change", [{"orders": ORDERS[:1]}, {"rows": ROWS[::-1]}, {"jobs": []}, {"keys": {"key": b""}}])
def test_states_are_compared_in_every_part(change):
    """The difference names the part."""
    (found,) = differences(replace(STATE, **change), STATE)
    assert found.startswith(f"its {next(iter(change))} ")


def test_the_seed_determines_the_rounds():
    """Seven rounds have every kind."""
    first, again, other = (list(itertools.islice(rounds(random.Random(seed)), 7)) for seed in (1, 1, 2))
    assert first == again != other
    assert {each.kind for each in first} == set(KINDS)


@pytest.mark.parametrize(
    ("options", "is_included"),
    [("", True), ("--seed 7 --minutes 30", True), ("--profile deploys", True), ("--nodes 3", False)],
)
def test_make_chaos_includes_the_scenario(monkeypatch, options, is_included):
    """Only options that choose other runs leave it out."""
    monkeypatch.setattr(sys, "argv", ["chaos", *options.split()])
    monkeypatch.setattr("tests.chaos.__main__.available", lambda: False)
    assert (DEPLOYS in scenarios(arguments())) == is_included
