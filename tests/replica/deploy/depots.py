"""A simulated rollout of a class with tables, under its own calls and those of SQL clients."""

from functools import cache

from octopii import migrates, sql
from octopii.client.core.protocol import unwrap_result
from octopii.machines import CompositeStateMachine, KvStateMachine
from octopii.testing.scratch import TemporaryDirectories
from tests.replica.deploy.precopies import MOMENTS, Rollout
from tests.sql.tables.deliveries import Deliveries, check_contents, check_jobs, contents_of
from tests.sql.tables.depot import TABLES, Depot


@cache  # a node hashes the source of each class that it has not seen
def depot(number, scripts=(TABLES,), version=1):
    """Return a release of the class."""

    class Release(Depot):
        release = number
        schema = scripts
        snapshot_version = version

        if version > 1:
            keep = migrates(from_version=1)(lambda self, state: state)

    return Release


def in_composite(cls):
    return lambda: CompositeStateMachine({"kv": KvStateMachine, "db": sql.SqliteStateMachine, "depot": cls})


class DepotRollout(Rollout):
    """Keywords replace the classes of the programs "a", "b" and "c". Compactions and comparisons are frequent."""

    def __init__(self, seed=1, members=3, settings=None, *, is_part=False, **classes):
        self._directories = TemporaryDirectories()
        self.prefix = b"depot:" if is_part else b""
        self.probe = self.prefix + Depot.find.encode("nothing")
        self.workload = Deliveries()
        classes = {code: depot(number) for number, code in enumerate("abc")} | classes
        programs = {
            code: self._directories.provide(in_composite(cls) if is_part else cls) for code, cls in classes.items()
        }
        settings = {"compact_interval": 0.1, "digest_interval": 0.1} | (settings or {})
        super().__init__(seed, members, settings, **programs)

    def _prepare(self):
        """The class brings its tables."""

    def _write(self):
        client = self.rng.choice(self.clients)
        for _ in range(2):
            self.orders.append(client.propose(self.prefix + self.workload.command(self.rng), timeout=300.0))
        client.query(command=self.prefix + self.workload.query(self.rng), timeout=1.0)

    def contents(self, node_id):
        return contents_of(self.nodes[node_id].applier.state_machine, self.prefix)

    def check(self, applier):
        """Compare fields, rows and jobs with each other, and with what the callers were told."""
        contents = contents_of(applier.state_machine, self.prefix)
        check_contents(contents)
        check_jobs(contents, applier)
        results = [(each.commands[0].removeprefix(self.prefix), unwrap_result(each.result[0])) for each in self.orders]
        self.workload.check_results(contents, results)

    def check_nodes(self):
        """Also compare the nodes, after the last compaction that has anything to do."""
        self.cluster.wait(*self.orders)
        self.wait_for_stocktaking()
        super().check_nodes()
        assert all(self.contents(each) == self.contents(1) for each in self.nodes)

    def wait_for_stocktaking(self):
        """Wait until a compaction has counted all parcels, and all nodes have come that far."""
        self.world.run_until(lambda: self.cluster.leader and self._has_counted(self.cluster.leader))
        self.cluster.settle()

    def _has_counted(self, node):
        machine = node.applier.state_machine
        return not (machine["depot"] if self.prefix else machine).due

    def releases(self):
        """Return the releases that have stored parcels."""
        return {release for _, _, release, _, _ in self.contents(1).parcels.values()}


def lose_power_after_a_precopy(monkeypatch, rollout):
    """The next program has applied commands by then, but has no snapshot of its own."""
    rollout.begin()
    assert rollout.run(3.0, MOMENTS["hold"])
    monkeypatch.setattr("octopii.replica.snapshot.snapshotter.Snapshotter.tick", lambda _: None)
    rollout.switch()
    rollout.run(0.3)
    assert rollout.has_copied
    rollout.cluster.wait(*rollout.orders)
    rollout.wait_for_stocktaking()
    for node in rollout.nodes.values():
        node.crash()
