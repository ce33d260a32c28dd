"""What a release has stored opens with every value. `write_data.py` has written the data."""

import pytest

from octopii.store.snapshot import decode_snapshot
from octopii.walrus import Walrus
from tests.releases.all_programs import PROGRAMS
from tests.releases.programs import ROUNDS, VERSION, read_log
from tests.releases.programs_1_1 import JobsAndConditions
from tests.releases.programs_upgraded import with_python_of
from tests.releases.stored import CLUSTER_VERSIONS, DATA, ENDINGS, assert_agreement, load_state, running, unpack_for_use
from tests.releases.write_deploys import WRITERS

RELEASES = sorted(CLUSTER_VERSIONS)
CLUSTERS = [
    pytest.param(
        release, name, marks=[] if name == "typed" or CLUSTER_VERSIONS[release] <= 1 else [pytest.mark.integration]
    )
    for release in RELEASES
    for name in PROGRAMS
    if (DATA / release / f"{name}-stopped.json").exists()
]

OTHER_SAMPLES = {
    "log": 1,
    "switching": 4,
    "packages": 5,
    "accepted-replay": 5,
    "halted": 5,
    "pre-copying": 5,
    "pre-copied": 5,
    "pre-copied-tables": 9,
    "pre-copied-scripts": 10,
    "accepted-switch": 10,
}
"""The samples that have tests of their own, and the cluster version from which releases write each."""


@pytest.fixture
def program(name):
    with with_python_of(PROGRAMS[name]):
        yield PROGRAMS[name]


def test_all_stored_data_is_opened():
    """No release or program is left out, and the present version has its data."""
    stored = {(path.parent.name, path.name.removesuffix("-stopped.json")) for path in DATA.glob("*/*-stopped.json")}
    others = {
        (release, name)
        for release, version in CLUSTER_VERSIONS.items()
        for name, since in OTHER_SAMPLES.items()
        if version >= since
    }
    assert stored == {each.values for each in CLUSTERS} | others
    assert stored >= {(VERSION.rpartition(".")[0], name) for name in PROGRAMS | WRITERS}


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize("release", RELEASES)
def test_log(tmp_path, release, ending):
    """A log has its topics, offsets, cursors and entries."""
    values = unpack_for_use(release, "log", ending, tmp_path)
    with Walrus(tmp_path / "log") as log:
        assert read_log(log) == values


@pytest.mark.parametrize("ending", ENDINGS)
@pytest.mark.parametrize(("release", "name"), CLUSTERS)
def test_cluster(tmp_path, release, name, program, ending):
    """Each member has every value, from its log, its snapshot or both, and the members agree after a new write."""
    values = unpack_for_use(release, name, ending, tmp_path)
    with running(program.create, tmp_path, **getattr(program, "settings", {})) as cluster:
        for node in cluster.nodes.values():
            assert program.read(node) == values
        revision = cluster.leader.kv.put("new", "value")
        assert [node.kv.get("new").revision for node in cluster.nodes.values()] == [revision] * 3
        assert_agreement(cluster)


def comparable_writes(name, state):
    """Return the digests of writes that all members of a sample have."""
    digests = state.writes.save().digests
    if name not in ("new-script", "chosen-enums"):
        return digests
    # A migration begins a digest at each member's own snapshot. They share only the one that begins at the switch.
    return {key: max(by_baseline.items()) for key, by_baseline in digests.items()}


@pytest.mark.parametrize(("release", "name"), CLUSTERS)
def test_replay(tmp_path, release, name, program):
    """Replaying the log leads to the digests, sessions, leases and jobs that the release has put into its snapshots."""
    unpack_for_use(release, name, "stopped", tmp_path)
    first, third = (max((path.name for path in tmp_path.glob(f"node-{n}/snapshot-*")), default="") for n in (1, 3))
    assert first < third or CLUSTER_VERSIONS[release] < 3  # or there is nothing to replay
    found, sessions_at = [], {}
    for directory in sorted(tmp_path.glob("node-?")):
        state = load_state(program.create, directory)
        store, sessions = state.built_in.store, [session.id for session in state.sessions.capture()]
        assert state.built_in.version == CLUSTER_VERSIONS[release]
        assert list(store.leases.values()) == ([3600] * 3 if name == "sql-and-keys" else getattr(program, "leases", []))
        found.append([state.results_digest, store.digest(), store.revision])
        if state.built_in.version >= 3:
            saved = decode_snapshot(memoryview(b"".join(state.built_in.snapshot()())))
            found[-1] += [
                saved.job_table,
                saved.jobs,
                saved.rate_windows,
                store.lease_ends,
                comparable_writes(name, state),
            ]
        assert sessions_at.setdefault(state.index, sessions) == sessions  # the members stopped one by one
    assert found == [found[0]] * 3


@pytest.mark.parametrize(("release", "name"), CLUSTERS)
def test_backup(tmp_path, release, name, program):
    """A cluster that is restored from a backup has every value."""
    values = unpack_for_use(release, name, "stopped", tmp_path)
    with running(program.create, tmp_path / "restored", nodes=1, backup=tmp_path / "backup") as cluster:
        assert program.read(cluster.leader) == values


@pytest.mark.integration
@pytest.mark.parametrize("source", [*ENDINGS, "backup"])
@pytest.mark.parametrize("release", [release for release in RELEASES if CLUSTER_VERSIONS[release] > 1])
def test_idempotency_keys(tmp_path, release, source):
    """A call that is repeated after the upgrade gets its first result, and changes nothing."""
    values = unpack_for_use(release, "jobs-and-conditions", "killed" if source == "killed" else "stopped", tmp_path)
    directory, restore = tmp_path, {}
    if source == "backup":
        directory, restore = tmp_path / "restored", {"nodes": 1, "backup": tmp_path / "backup"}
    with running(JobsAndConditions.create, directory, **restore) as cluster:
        for turn in range(1, ROUNDS + 1):
            JobsAndConditions.write_once(cluster.leader, turn)
            JobsAndConditions.write_over_http(cluster.leader, turn)
        assert JobsAndConditions.read(cluster.leader) == values
