"""The figures of "Cost of an archive" in bench/README.md, in simulated time. `-s` prints them."""

from collections import Counter

import pytest

from octopii import Config
from octopii.machines import KvStateMachine
from octopii.sql import SqliteStateMachine
from tests.replica.archiving.archives import attach
from tests.replica.clusters import Cluster

HOUR = 3600
DEFAULTS = ["election_timeout", "session_ttl", "compact_interval", "snapshot_every_entries", "log_keep_entries"]

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(1800)]


def count(machine, scratch, *, hours, writes_per_second=0, **settings):
    """Run a node. Return its uploads by kind after the first minute, and the most snapshots that the archive had."""

    def create(_):
        made = machine()
        made.clock.octopii_environment.create_scratch_dir = lambda: str(scratch)
        return made

    defaults = {name: getattr(Config(node_id=1), name) for name in DEFAULTS}
    cluster = Cluster(1, members=1, state_machine=create, **defaults | settings)
    store, client, world, uploads, kept = attach(cluster), cluster.client(), cluster.world, Counter(), 0
    world.run(60.0)
    write = store.write
    store.write = lambda path, *rest: (uploads.update(["log" if ".log" in path else "snapshot"]), write(path, *rest))
    for _ in range(hours * 60):
        for _ in range(60 * writes_per_second):
            world.at(world.rng.uniform(0.0, 60.0), lambda: client.propose(b"SET key value"))
        world.run(60.0)
        client.calls.clear()
        kept = max(kept, len(store.named("snapshot")))
    print(f"\n{machine.__name__}, {writes_per_second} writes a second, {hours} hours: {uploads}, up to {kept} kept")
    return uploads, kept


def test_steady_writes_cost_a_file_a_second_and_a_snapshot_an_hour(tmp_path):
    """The archive keeps a snapshot for each hour of its retention, and up to two more."""
    uploads, kept = count(KvStateMachine, tmp_path, hours=5, writes_per_second=10, archive_retention=2 * HOUR)
    assert 80_000 < uploads["log"] * 24 / 5 <= 86_400
    assert (uploads["snapshot"], kept) == (4, 2 + 2)


def test_a_longer_interval_spares_files_and_snapshots(tmp_path):
    """At 10 s, the first snapshot follows after ten hours."""
    slow = {"heartbeat_interval": 0.5, "election_timeout": 5.0}
    uploads, _ = count(KvStateMachine, tmp_path, hours=11, writes_per_second=1, archive_interval=10.0, **slow)
    assert uploads == pytest.approx({"log": 11 * HOUR / 10, "snapshot": 1}, rel=0.05)


@pytest.mark.parametrize(
    ("machine", "settings", "expected"),
    [
        (KvStateMachine, {}, {"snapshot": 1}),
        (SqliteStateMachine, {}, {"log": 1440, "snapshot": 1}),
        (SqliteStateMachine, {"compact_interval": HOUR}, {"log": 24, "snapshot": 1}),
    ],
)
def test_an_idle_day_costs_only_its_compactions(machine, settings, expected, tmp_path):
    """A state machine that needs no compaction uploads only the snapshot that follows its last change."""
    uploads, _ = count(machine, tmp_path, hours=24, heartbeat_interval=1.0, election_timeout=10.0, **settings)
    assert uploads == pytest.approx(expected, rel=0.05)
