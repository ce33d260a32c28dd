"""The profile `old volumes` reaches the cases in which a leader has to remember how its terms began."""

import msgspec
import pytest

from octopii.replica.archiving import uploader
from octopii.replica.archiving.proofs import Match
from octopii.replica.cluster.histories import HistoryCheck
from octopii.sim import Simulation, SimulationFailed

pytestmark = pytest.mark.heavy


def ignore_terms_of_snapshots(monkeypatch):
    monkeypatch.setattr(HistoryCheck, "learn_from", lambda _self, _manifest: None)


def ignore_terms_that_are_over(monkeypatch):
    """A node takes a checksum only during its term, so it has none for a term in which it was down."""
    extend = HistoryCheck._extend

    def extend_without_checksum(self, term, first, last):
        had_checksum = term in self._terms and self._terms[term].checksum
        extend(self, term, first, last)
        if term < self._node.raft.term and not had_checksum:
            self._terms[term] = msgspec.structs.replace(self._terms[term], checksum=0)

    monkeypatch.setattr(HistoryCheck, "_extend", extend_without_checksum)


def ignore_proofs(monkeypatch):
    monkeypatch.setattr(uploader, "check_proof", lambda _terms, _proof: Match.AGREES)


def run(seeds):
    for seed in seeds:
        Simulation(seed=seed, profile="old volumes").run()


@pytest.mark.parametrize(
    ("seeds", "remove_rule", "violation"),
    [
        ((4, 7), ignore_terms_of_snapshots, "has (confirmed a read|replaced its state|overwritten)"),
        ((76, 267), ignore_terms_that_are_over, "has (confirmed a read|overwritten)"),
        ((4, 7), ignore_proofs, "a leader continues the archive's history of the lost writes"),
    ],
    ids=["leader from a snapshot", "leader that was down", "archive with the only copy"],
)
def test_seeds_pass_with_a_rule_and_fail_without_it(seeds, remove_rule, violation, monkeypatch):
    """There are several seeds, because a change elsewhere can give a seed another schedule."""
    run(seeds)
    remove_rule(monkeypatch)
    with pytest.raises(SimulationFailed, match=f"another history: .*{violation}"):
        run(seeds)
