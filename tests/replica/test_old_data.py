"""What an earlier release has written under rules that have changed since, and that no stored sample shows."""

import json
import os
import subprocess
import sys

import pytest

from tests.releases.commits import ROOT, unpack_source
from tests.releases.history import require_history
from tests.releases.stored import running
from tests.replica import old_programs
from tests.replica.deploys import outcome, result, warnings
from tests.replica.old_data import cluster_on
from tests.replica.old_programs import ClockAsText, Site, Status, shops, two_sites, visit

pytestmark = pytest.mark.integration


@pytest.fixture
def write_with(tmp_path, tmp_path_factory):
    """Let a release run a function of `old_programs` on `tmp_path`, and return what it has answered."""

    def write(release, function, *arguments):
        require_history(release)
        unpack_source(release, source := tmp_path_factory.mktemp("source"))
        code = f"import sys, {function.__module__} as module; module.{function.__name__}(*sys.argv[1:])"
        words = [sys.executable, "-c", code, tmp_path, *arguments]
        environment = os.environ | {"PYTHONPATH": str(source)}
        return json.loads(subprocess.check_output(words, cwd=ROOT, env=environment, timeout=120))

    return write


@pytest.mark.parametrize("name", ["Visits", "visits_as_part"])
def test_lost_clock_of_1_7_replays_as_zero_and_returns_with_the_activation(write_with, tmp_path, name, caplog):
    """That release has acknowledged results with the time 0."""
    written = write_with("1.7", old_programs.visit_around_a_restore, name)
    assert written[-1] == 0
    with running(getattr(old_programs, name), tmp_path, nodes=1) as cluster:
        *replayed, new = visit(cluster)
    assert replayed == written
    assert new > 0
    assert "restore() has replaced" in caplog.text


def test_clock_that_1_7_has_saved_as_text_is_replaced(write_with, tmp_path):
    """That release could not start from such a snapshot, so no entry depends on the text."""
    written = write_with("1.7", old_programs.save_the_clock_as_text)
    with running(ClockAsText, tmp_path, nodes=1) as cluster:
        *restored, new = visit(cluster)
    assert restored == written
    assert new > 0


def test_mistaken_migration_of_1_4_keeps_its_result(write_with, tmp_path):
    """The node has no snapshot after the switch, so it repeats a migration that would stop a deploy today."""
    assert write_with("1.4", old_programs.deploy_the_mistake) == [Status.OPEN]
    _, second = shops()
    with running(second, tmp_path, nodes=1, rolling_deploys=True, program="b") as cluster:
        assert cluster.client.call(second.add, Status.PAID) == [Status.OPEN, Status.PAID]


def test_parts_of_1_0_cause_no_warning_about_the_initial_state(write_with, tmp_path):
    """A part has no hash until its first call, which can be a query on one member."""
    write_with("1.0", old_programs.visit_one_site)
    cluster = cluster_on(tmp_path, two_sites)
    cluster.start()
    cluster.world.run(2.0)
    assert outcome(cluster, b"two:" + Site.read.encode(), at=2).error is None
    assert Site.visit.decode(result(cluster, b"one:" + Site.visit.encode())) == 2
    assert warnings(cluster, "initial-state") == []
