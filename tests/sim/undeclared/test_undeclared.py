"""Acknowledged results stand in simulated clusters whose nodes change without saying so."""

import pytest

from octopii.replica.archiving import uploader
from tests.sim.undeclared.run import REMEDIES, ArchivedChanges, UndeclaredChanges
from tests.support.sampling import sample


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample(range(60), 5, integration=range(4)))
def test_receipts_replace_results_only_in_their_window(seed):
    """After the operator's remedy, all nodes serve again."""
    UndeclaredChanges(seed, "receipts").run()


@pytest.mark.slow
def test_halted_leader_hands_over_to_a_member_that_serves_again():
    """With this seed, the leader has blamed that member while both were halted, and no majority can correct it."""
    UndeclaredChanges(258453310, "receipts").run()


@pytest.mark.slow
def test_follower_shows_only_the_leaders_state_after_an_accepted_replay():
    """With this seed, two voters accept different replays, and a query waits at the one that is not elected."""
    UndeclaredChanges(142679753, "receipts").run()


@pytest.mark.slow
@pytest.mark.parametrize("seed", sample(range(100, 130), 101, integration=(102, 103)))
def test_verdicts_replace_no_result(seed):
    """After the operator's remedy, all nodes serve again."""
    UndeclaredChanges(seed, "verdicts").run()


@pytest.mark.heavy
@pytest.mark.parametrize("result_checks", ["receipts", "verdicts"])
def test_results_stand_with_new_seeds(sweep, result_checks):
    """Each kind of check keeps its guarantee."""
    sweep(lambda seed: UndeclaredChanges(seed, result_checks).run())


@pytest.mark.parametrize("seed", sample(range(200, 220), integration=(200,)))
def test_archive_of_a_healthy_cluster_exports_with_the_present_behaviour(seed, monkeypatch):
    """A refusal is a failure, once the status says that the uploads have ended."""
    monkeypatch.setattr(uploader, "SETTLE_SECONDS", 1.0)
    monkeypatch.setattr(uploader, "RECENT_SECONDS", 3.0)
    ArchivedChanges(seed, "verdicts" if seed % 7 == 0 else "receipts", rounds=1 + seed % 2).run()


@pytest.mark.heavy
@pytest.mark.timeout(600)
def test_seeds_reach_every_case():
    """Without these events, the other tests would prove little."""
    missing = {"answers replaced in the window", "refused restores", "resyncs", *REMEDIES}
    missing |= {"ProposeReply of a follower", "QueryReply of a follower"}
    for seed in range(60):
        if missing:
            missing -= set(+UndeclaredChanges(seed).run())
    assert not missing
