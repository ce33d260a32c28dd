"""What cluster version 8 stores and no query shows: the data of `programs_1_7.py`, from release 1.7 on."""

import pytest

from octopii.wire.entries import ActivateClusterVersion
from tests.releases.programs_1_7 import Lenient, Strict
from tests.releases.stored import CLUSTER_VERSIONS, load_state, logged, running, unpack
from tests.support.waiting import wait_until

RELEASES = [release for release, version in CLUSTER_VERSIONS.items() if version >= 8]

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("release", RELEASES)
@pytest.mark.parametrize("member", ["node-1", "node-3"], ids=["log", "snapshot"])
def test_refusals_are_still_in_effect(tmp_path, release, member):
    """They do not have to begin anew after an upgrade."""
    unpack(release, "refusals-and-input", "stopped", tmp_path)
    assert load_state(Strict, tmp_path / member).program.transactional.activated == ("Calendar", "Calendar+Replicated")


@pytest.mark.parametrize("release", RELEASES)
def test_refusals_stay_ended(tmp_path, release):
    """The member's snapshot has the refusals, and an entry after it ends them."""
    unpack(release, "changed-base", "stopped", tmp_path)
    assert logged(tmp_path / "node-1", ActivateClusterVersion)[-1].transactional == ("Calendar-Replicated",)
    assert load_state(Lenient, tmp_path / "node-1").program.transactional.activated == ("Calendar",)


@pytest.mark.parametrize("release", ["1.7", "1.8"])
def test_marker_file_of_rolling_deploys_is_ignored(tmp_path, release):
    """These releases kept the default of `Replicated` in an empty file. It does not outweigh the setting."""
    unpack(release, "refusals-and-input", "stopped", tmp_path)
    assert len(list(tmp_path.glob("node-?/octopii-rolling-deploys"))) == 3
    with running(Strict, tmp_path, rolling_deploys=False, log_keep_entries=1000) as cluster:
        wait_until(lambda: cluster.leader.status["deploy"]["active_program"] == "unnamed")
