"""Decides which SQL indexes a restore may rebuild. Members that load the same state have to choose alike."""

from octopii.machine_api.snapshot_options import Rebuild
from octopii.version import REBUILT_INDEXES_VERSION


def choose_rebuild(cluster_version: int, *, is_node: bool, is_inherited: bool, is_backup: bool = False) -> Rebuild:
    """`cluster_version` is that of the state. It `is_inherited` if it is known to be that of another program."""
    if is_backup:  # all members of the new cluster begin with this snapshot, and nothing says which packages wrote it
        return Rebuild.FOR_OTHER_PROGRAM
    if cluster_version < REBUILT_INDEXES_VERSION:
        # A member of release 1.8 may load the same state, and keeps its indexes. An export has no other members, and
        # needs sound indexes to repeat the commands as the SQLite of the snapshot has run them.
        return Rebuild.NOTHING if is_node else Rebuild.FOR_OTHER_SQLITE
    return Rebuild.FOR_OTHER_PROGRAM if is_inherited or not is_node else Rebuild.FOR_OTHER_SQLITE
