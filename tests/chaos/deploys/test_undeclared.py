"""Single rounds of the scenario with undeclared changes."""

import asyncio

import pytest

from tests.chaos.deploys import hosts
from tests.chaos.deploys.undeclared import Plan, undeclared_changes

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(600)]


def play(plan):
    return asyncio.run(undeclared_changes(minutes=0, seed=1, say=print, first=plan))


@pytest.mark.parametrize(
    "plan",
    [
        Plan("receipts", "stop at the answer", "finish"),
        Plan("receipts", "kill at the answer", "undo"),
        Plan("verdicts", "kill at the answer", "choose the majority"),
    ],
    ids=", ".join,
)
def test_answers_and_restores_agree_with_the_repaired_cluster(plan):
    """Only the window of "receipts" and the operator's choice replace a result."""
    report = play(plan)
    assert report.passed, report.text()


def test_round_finds_nodes_without_receipts(monkeypatch):
    """The changed followers replace what the leader has answered."""
    bug = "from octopii.replica.apply.receipts import ReceiptBook; ReceiptBook.take = lambda *arguments: None"
    monkeypatch.setattr(hosts, "OCTOPII", [*hosts.OCTOPII[:-1], f"{bug}; {hosts.OCTOPII[-1]}"])
    report = play(Plan("receipts", "stop at the answer", "undo"))
    assert "is replaced from" in report.text()
