"""Keeps a mistyped `--skip-entry` from dropping commands that a node has applied."""

from octopii.base.advice import list_entries
from octopii.errors import ConfigError
from octopii.replica.disk.checkpoint import Checkpoint
from octopii.replica.disk.data_directory import DataDirectory


def admit_skipped_entries(directory: DataDirectory, skip_entries: frozenset[int]) -> None:
    """Record the entries that this process skips; durable with the next sync.

    Closes the directory and raises `ConfigError` for an entry that the node had applied when it halted.
    """
    saved = directory.checkpoints.newest or Checkpoint(None)
    if not (skip_entries or saved.skipped):
        return
    snapshot = directory.snapshots.newest
    start = 0 if snapshot is None else snapshot.index
    # The node has applied the entries before its halt, except those that it has skipped on the way. A skip after the
    # halt has had no effect yet and may have been a mistake, so it is forgotten.
    earlier = {each for each in saved.skipped if each <= saved.halted_at}
    skipped = {each for each in skip_entries | earlier if each > start}  # no start applies the others again
    applied = frozenset(each for each in skipped - earlier if each < saved.halted_at)
    if applied and not directory.config.accept_replay:
        directory.log.close()
        raise ConfigError(
            f"node {directory.config.node_id} has applied {list_entries(applied)}, so skipping can lose acknowledged "
            f"commands; it last halted or stalled at entry {saved.halted_at}. Correct --skip-entry. If the index "
            "is right, because that entry halts other nodes, add --accept-replay for one start (skip_entries and "
            "accept_replay=True when embedded)",
            field="skip_entries",
        )
    directory.checkpoints.update(skipped=tuple(sorted(skipped)))
