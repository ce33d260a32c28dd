"""Lets an older program start on data whose newest snapshot it cannot read, from an earlier snapshot and the log."""

from collections.abc import Callable
from contextlib import closing

from octopii.errors import CorruptLogError
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import SnapshotManifest
from octopii.replica.disk.data_directory import DataDirectory


def choose_readable_snapshot(directory: DataDirectory, create_applier: Callable[[], Applier]) -> None:
    """Let the node start from the newest snapshot that its state machine restores, or else from entry 1.

    The commands after it must not be those of still earlier code. No file changes before the node's next snapshot.
    If the history has no such start, the newest snapshot remains, and the node reports why it cannot restore it.
    Raises `ConfigError` if the program cannot apply the longer log.
    """
    snapshots = directory.snapshots
    if snapshots.newest is None:
        return
    saved, codes = directory.checkpoints.newest, directory.program.codes
    first = saved.earlier_since if saved is not None else 0
    own = [each for each in snapshots.earlier if each.index >= first or each.code in codes]
    for manifest in (snapshots.newest, *reversed(own)):
        if _can_restore(directory, create_applier(), manifest):
            directory.start_from(manifest)
            return
    if snapshots.oldest is None and not first:
        directory.start_from(None)


def _can_restore(directory: DataDirectory, applier: Applier, manifest: SnapshotManifest) -> bool:
    try:
        directory.snapshots.verify(manifest)
    except CorruptLogError:
        return False
    with closing(directory.snapshots.open(manifest)) as payload:
        return applier.snapshots.restore(manifest, payload.view()).failure is None
