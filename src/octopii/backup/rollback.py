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
    # Two programs count: the later one, which has served last, and this one, which served before it. Still earlier code
    # has applied the entries up to `own_since`, and this program could give their commands other effects.
    checkpoint = directory.checkpoints.newest
    own_since = checkpoint.earlier_since if checkpoint is not None else 0
    allowed = [each for each in snapshots.earlier if each.index >= own_since or each.code in directory.program.codes]
    for manifest in (snapshots.newest, *reversed(allowed)):
        if _can_restore(directory, create_applier(), manifest):
            directory.start_from(manifest)
            return
    has_whole_log = snapshots.oldest is None
    if has_whole_log and not own_since:
        directory.start_from(None)


def _can_restore(directory: DataDirectory, applier: Applier, manifest: SnapshotManifest) -> bool:
    try:
        directory.snapshots.verify(manifest)
    except CorruptLogError:  # the open has verified only the newest snapshot
        return False
    with closing(directory.snapshots.open(manifest)) as payload:
        return applier.snapshots.restore(manifest, payload.view()).failure is None
