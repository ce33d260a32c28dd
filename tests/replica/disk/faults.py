"""Fills, corrupts and rolls back the disks of simulated nodes."""

from octopii.sim.filesystem import MemoryFileSystem, survive_all, survive_none
from tests.replica.clusters import Node


def fill(node: Node, left: int = 0) -> None:
    """Leave only this many bytes free on a node's volume."""
    node.vfs.faults.capacity = None
    used = sum(
        len(node.vfs.contents(f"/node-{node.id}/{name}")) for name in node.vfs.list_directory(f"/node-{node.id}")
    )
    node.vfs.faults.capacity = used + left


def corrupt(node: Node, index: int, *, copy: Node | None = None) -> None:
    """Flip a bit of one entry on the disk of a node. If that is running, it may not read the entry: `copy` does."""
    (entry,) = (copy or node).replica.store.entries(index, index + 1, 0)
    for path in [f"/node-{node.id}/{name}" for name in node.vfs.list_directory(f"/node-{node.id}")]:
        position = node.vfs.contents(path).rfind(entry.data)
        if position >= 0:
            node.vfs.flip(path, position + len(entry.data) // 2, 4)
            return
    raise AssertionError(f"entry {index} is not on the disk of node {node.id}")


def disk_of(node: Node) -> MemoryFileSystem:
    """Return a copy of a node's disk."""
    disk = node.vfs.clone()
    disk.crash(survive_none)
    return disk


def roll_back(node: Node, disk: MemoryFileSystem) -> None:
    """Let a node lose power, and restart it with an older disk."""
    node.crash(survive_all)
    node.vfs = disk
