"""Simulated clusters on the files that an earlier release has written."""

from octopii.raft import EntryKind
from octopii.wire.entries import decode_entry
from tests.replica.clusters import Cluster


def cluster_on(directory, program, *, members=3, **settings):
    """Return a cluster whose disks have the files in `node-1` and so on. No node runs yet."""
    cluster = Cluster(1, members=members, start=False, **{"digest_interval": 0.5} | settings)
    for node in cluster.nodes.values():
        node.state_machine_factory = program
        data_dir = node.config.effective_data_dir
        node.vfs.make_directory(data_dir)
        for path in (directory / f"node-{node.id}").iterdir():
            file = node.vfs.open(f"{data_dir}/{path.name}", create=True)
            file.write_at(path.read_bytes(), 0)
            file.datasync()
            file.close()
        node.vfs.sync_directory(data_dir)
    return cluster


def items_after(node, index):
    """Return the items in a node's log after an entry."""
    store = node.replica.store
    entries = store.entries(index + 1, store.last_index() + 1, 1 << 30)
    payloads = [decode_entry(each.data) for each in entries if each.kind == EntryKind.NORMAL and each.data]
    return [item for payload in payloads for item in payload.items]
