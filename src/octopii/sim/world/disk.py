"""Faults of the disk of one simulated node.

A fault is armed for one of the next operations, and happens once. When the node goes down, faults that are still armed
are dropped. Faults that are armed while it is down hit its recovery.
"""

import errno
import os
import random
from typing import Literal, Protocol

import msgspec

from octopii.config import Config
from octopii.sim.filesystem import DiskOperation, MemoryFileSystem, PowerLoss, Survives
from octopii.sim.world.timeline import Timeline

DiskFaultKind = Literal["power", "write", "sync", "read"]

_WRITES = frozenset({"write", "allocate", "create", "rename", "remove", "truncate"})
_SYNCS = frozenset({"datasync", "sync_directory"})


EVICTED_SHARE = 0.2
"""The probability that the kernel drops a page after a failed sync."""


class DiskOwner(Protocol):
    """What this module needs of a `SimulatedNode`."""

    id: int
    config: Config
    vfs: MemoryFileSystem

    @property
    def world(self) -> Timeline:
        """The clock, random numbers and trace of the simulation."""


class ArmedFault(msgspec.Struct):
    """A fault that happens at the `remaining`-th matching operation from now."""

    kind: DiskFaultKind
    remaining: int

    def count_down(self, operation: DiskOperation) -> bool:
        """Count a matching operation. Returns True if the fault happens now."""
        kind = operation.kind
        if self.kind == "write" and kind not in _WRITES:
            return False
        if self.kind == "sync" and kind not in _SYNCS:
            return False
        self.remaining -= 1
        return self.remaining <= 0


class ArmedFaults:
    """The armed faults of one disk, as hooks of its file system."""

    def __init__(self, node: DiskOwner) -> None:
        self._node = node
        self._armed: list[ArmedFault] = []
        self._armed_reads: list[ArmedFault] = []
        self.has_power: bool = True

    def arm(self, armed: ArmedFault) -> None:
        """Add a fault."""
        if armed.kind == "read":
            self._armed_reads.append(armed)
        else:
            self._armed.append(armed)

    def before(self, operation: DiskOperation) -> None:
        """Called before each change and each sync."""
        self._trigger(self._armed, operation)

    def before_read(self, operation: DiskOperation) -> None:
        """Called before each read."""
        self._trigger(self._armed_reads, operation)

    def _trigger(self, faults: list[ArmedFault], operation: DiskOperation) -> None:
        if not self.has_power:
            raise PowerLoss  # cleanup code that runs after a power loss must not reach the disk
        for armed in faults:
            if armed.count_down(operation):
                faults.remove(armed)
                node = self._node
                detail = f"{armed.kind} error at {operation.kind} {operation.path}"
                node.world.trace.note(node.world.now, node.id, "disk", detail)
                if armed.kind == "power":
                    self.has_power = False
                    raise PowerLoss
                raise OSError(errno.EIO, os.strerror(errno.EIO), operation.path)


def arm_fault(node: DiskOwner, kind: DiskFaultKind, *, after: int) -> None:
    """Make a disk fail at the `after`-th matching operation from now."""
    faults = node.vfs.faults
    hook = getattr(faults.before, "__self__", None)
    if not isinstance(hook, ArmedFaults):
        hook = ArmedFaults(node)
        faults.before, faults.before_read = hook.before, hook.before_read
    hook.arm(ArmedFault(kind, after))


def has_power(node: DiskOwner) -> bool:
    """Whether the node has power. After a power loss, cleanup code of the program must not reach the disk."""
    hook = getattr(node.vfs.faults.before, "__self__", None)
    return not isinstance(hook, ArmedFaults) or hook.has_power


def evict_randomly(node: DiskOwner) -> Survives:
    """Choose the sectors that the kernel drops. After a failed sync, it treats unwritten pages as clean."""
    return lambda _change: node.world.rng.random() < EVICTED_SHARE


def used_bytes(node: DiskOwner) -> int:
    """Return the total size of a node's files."""
    return node.vfs.used_bytes()


def flip_random_bit(node: DiskOwner, rng: random.Random, target: bytes = b"") -> None:
    """Flip one bit on a node's disk, within the bytes `target` if the disk contains them.

    Otherwise zero bytes are skipped, because most of them are unused space.
    """
    vfs, directory = node.vfs, str(node.config.effective_data_dir)
    if not vfs.exists(directory):
        return
    paths = [f"{directory}/{name}" for name in vfs.list_directory(directory) if name != "reserve"]
    sizes = [len(vfs.contents(path)) for path in paths]
    if not any(sizes):
        return
    for path in paths:
        position = vfs.contents(path).rfind(target) if target else -1
        if position >= 0:
            _flip(node, path, position + rng.randrange(len(target)), rng)
            return
    (path,) = rng.choices(paths, sizes)
    data = vfs.contents(path)
    for _ in range(1000):
        position = rng.randrange(len(data))
        if data[position]:
            _flip(node, path, position, rng)
            return


def flip_snapshot_bit(node: DiskOwner, name: str, rng: random.Random) -> None:
    """Flip one bit in the snapshot file with this name, if it exists."""
    path = f"{node.config.effective_data_dir}/{name}"
    if node.vfs.exists(path) and (size := len(node.vfs.contents(path))):
        _flip(node, path, rng.randrange(size), rng)


def _flip(node: DiskOwner, path: str, position: int, rng: random.Random) -> None:
    node.vfs.flip(path, position, 1 << rng.randrange(8))
    node.world.trace.note(node.world.now, node.id, "rots", f"{path} at byte {position}")
