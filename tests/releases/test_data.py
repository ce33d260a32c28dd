"""What a release has stored opens with every value. `write_data.py` has written the data."""

import time

import pytest

from octopii.program import describe_program
from octopii.replica.apply.applier import Applier
from octopii.replica.backup.export import export_backup
from octopii.testing import ManualClock
from octopii.walrus import Walrus
from octopii.walrus.filesystem import RealFileSystem
from tests.releases.programs import PROGRAMS, ROUNDS, VERSION, read_log
from tests.releases.programs_1_1 import JobsAndConditions
from tests.releases.stored import DATA, assert_agreement, running, unpack_for_use

CLUSTER_VERSIONS = {"0.1": 1, "1.0": 1, "1.1": 2}
RELEASES = sorted(CLUSTER_VERSIONS)
CLUSTERS = [
    pytest.param(release, name, marks=[pytest.mark.integration] if release == "1.1" else [])
    for release in RELEASES
    for name in PROGRAMS
    if (DATA / release / f"{name}-stopped.json").exists()
]
ENDINGS = ["stopped", "killed"]


def test_all_stored_data_is_opened():
    """No release or program is left out, and the present version has its data."""
    stored = {(path.parent.name, path.name.removesuffix("-stopped.json")) for path in DATA.glob("*/*-stopped.json")}
    assert stored == {each.values for each in CLUSTERS} | {(release, "log") for release in RELEASES}
    assert stored >= {(VERSION.rpartition(".")[0], name) for name in PROGRAMS}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("release", RELEASES)
def test_log(tmp_path, release, ending):
    """A log has its topics, offsets, cursors and entries."""
    values = unpack_for_use(release, "log", ending, tmp_path)
    with Walrus(tmp_path / "log") as log:
        assert read_log(log) == values


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(("release", "name"), CLUSTERS)
def test_cluster(tmp_path, release, name, ending):
    """Each member has every value, from its log, its snapshot or both, and the members agree after a new write."""
    values, program = unpack_for_use(release, name, ending, tmp_path), PROGRAMS[name]
    with running(program.create, tmp_path) as cluster:
        for node in cluster.nodes.values():
            assert program.read(node) == values
        revision = cluster.leader.kv.put("new", "value")
        assert [node.kv.get("new").revision for node in cluster.nodes.values()] == [revision] * 3
        assert_agreement(cluster)


@pytest.mark.parametrize(("release", "name"), CLUSTERS)
def test_replay(tmp_path, release, name):
    """Replaying the log leads to the digests, sessions and leases that the release has put into its snapshots."""
    unpack_for_use(release, name, "stopped", tmp_path)
    found, sessions_at = [], {}
    for directory in sorted(tmp_path.glob("node-?")):
        state_machine = PROGRAMS[name].create()
        state_machine.use_clock(ManualClock(0))  # for its scratch directory
        applier = Applier(state_machine, timer=time.monotonic)
        info = describe_program(state_machine)
        export_backup(str(directory), f"{directory}.backup", applier, info, vfs=RealFileSystem())
        store, sessions = applier.state.built_in.store, [session.id for session in applier.state.sessions.capture()]
        assert applier.state.built_in.version == CLUSTER_VERSIONS[release]
        assert list(store.leases.values()) == ([3600] * 3 if name == "sql-and-keys" else [])
        found.append((applier.state.results_digest, store.digest(), store.revision))
        assert sessions_at.setdefault(applier.state.index, sessions) == sessions  # the members stopped one by one
    assert found == [found[0]] * 3


@pytest.mark.parametrize(("release", "name"), CLUSTERS)
def test_backup(tmp_path, release, name):
    """A cluster that is restored from a backup has every value."""
    values, program = unpack_for_use(release, name, "stopped", tmp_path), PROGRAMS[name]
    with running(program.create, tmp_path / "restored", nodes=1, backup=tmp_path / "backup") as cluster:
        assert program.read(cluster.leader) == values


@pytest.mark.integration
@pytest.mark.parametrize("source", [*ENDINGS, "backup"])
def test_idempotency_keys(tmp_path, source):
    """A call that is repeated after the upgrade gets its first result, and changes nothing."""
    values = unpack_for_use("1.1", "jobs-and-conditions", "killed" if source == "killed" else "stopped", tmp_path)
    directory, restore = tmp_path, {}
    if source == "backup":
        directory, restore = tmp_path / "restored", {"nodes": 1, "backup": tmp_path / "backup"}
    with running(JobsAndConditions.create, directory, **restore) as cluster:
        for turn in range(1, ROUNDS + 1):
            JobsAndConditions.write_once(cluster.leader, turn)
            JobsAndConditions.write_over_http(cluster.leader, turn)
        assert JobsAndConditions.read(cluster.leader) == values
