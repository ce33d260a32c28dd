"""What `octopii snapshot export` does with the data directory of a stopped node, on any file system."""

import os
from contextlib import closing

from octopii.backup.directory_history import DirectoryHistory
from octopii.backup.export import write_backup
from octopii.walrus.inspect import ReadOnlyLog


def export_backup(directory, path, applier, program, *, vfs):
    """Give a new applier the newest state of a node, write that to a file, and return what it lacks."""
    with closing(ReadOnlyLog(directory, vfs=vfs)) as log:
        gap = DirectoryHistory(log, directory, vfs=vfs).load_newest(applier, program)
    scratch = os.path.dirname(path)
    with closing(vfs.open(path, create=True)) as file:
        write_backup(applier, file, scratch, vfs=vfs)
    vfs.remove(f"{scratch}/payload")
    return gap
