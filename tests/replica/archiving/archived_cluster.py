"""A simulated cluster that uploads to an archive."""

import pytest

from octopii.replica.archiving import uploader
from tests.replica.archiving.archives import attach, catch_up, restore
from tests.replica.clusters import Cluster
from tests.replica.journal import Journal, Ledger

SHORT_LOG = {"snapshot_every_entries": 10, "log_keep_entries": 2}


class Archived:
    """A cluster with an archive and a client."""

    def __init__(self, seed=1, store=None, **settings):
        self.cluster = Cluster(seed, **{"archive_interval": 0.2} | settings)
        self.world, self.client = self.cluster.world, self.cluster.client()
        self.store = attach(self.cluster, store)

    @property
    def replica(self):
        return self.cluster.wait_for_leader().replica

    @property
    def names(self):
        return list(self.cluster.leader.state_machine.state.names)

    @property
    def warnings(self):
        return {key: text for key, text in self.replica.status.warnings.find().items() if key.startswith("archive")}

    def write(self, count=1, *, waits=True):
        """Write entries, and return the last index."""
        for _ in range(count):
            self.cluster.write(self.client)
        if waits:
            catch_up(self.cluster)
        return self.replica.core.pipeline.applied_index

    def restored(self, until=None, store=None):
        return list(restore(store or self.store, Journal(Ledger()), until).state_machine.state.names)

    def save_volumes(self):
        self.cluster.settle()
        return {node: node.vfs.clone() for node in self.cluster.nodes.values()}

    def put_back(self, volumes):
        """Start the nodes from earlier volumes."""
        for node in volumes:
            node.kill()
        self.cluster.ledger = Ledger()
        for node, volume in volumes.items():
            node.vfs = volume.clone()
            node.vfs.end_process(lambda _: False)
            node.start()
        self.client = self.cluster.client()


def add_generations(archived, count):
    """Write until the archive has further generations, and return the paths of all new files."""
    before = set(archived.store.files)
    wanted = len(archived.store.named("snapshot")) + count
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(uploader, "GENERATION_FILES", 2)
        while len(archived.store.named("snapshot")) < wanted:
            archived.write()
    archived.write()
    return archived.store.files.keys() - before
