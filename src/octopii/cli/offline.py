"""Loads state without a node, for `octopii state`, `octopii history` and `octopii snapshot export`."""

import contextlib
import sys
import tempfile
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Annotated

import typer

from octopii.cli.common import load_machine
from octopii.errors import ConfigError, CorruptLogError, LogInUse, OffsetTrimmedError
from octopii.program import describe_program
from octopii.replica.apply.applier import Applier
from octopii.replica.backup.export import Gap, load_directory, newest_manifest
from octopii.replica.backup.history import History
from octopii.walrus.filesystem import RealFileSystem
from octopii.walrus.inspect import ReadOnlyLog

SkipEntryOption = Annotated[
    list[int] | None, typer.Option(metavar="INDEX", help="Skip this log entry, as octopii serve did.")
]
AcceptReplayOption = Annotated[
    bool, typer.Option("--accept-replay", help="Apply the log with code that may lead to another state.")
]


@contextlib.contextmanager
def open_history(directory: Path) -> Iterator[History]:
    """Open the data directory of a node for reading. Raises `LogInUse` if a running node deletes what is read."""
    if not directory.is_dir():
        raise ConfigError(f"{directory} is not a directory; name the data directory of a node", field="directory")
    files = RealFileSystem()
    with contextlib.closing(ReadOnlyLog(str(directory), vfs=files)) as log:
        newest = newest_manifest(log)
        try:
            yield History(log, str(directory), vfs=files)
        except (CorruptLogError, OffsetTrimmedError, FileNotFoundError) as error:
            log.refresh()
            if newest_manifest(log) == newest:
                raise
            text = f"a running node has taken a snapshot while {directory} was read; try again"
            raise LogInUse(f"{text}, or stop the process that uses it", path=str(directory)) from error


class OfflineLoader:
    """Runs the state machine with this name, which keeps its files below `scratch`."""

    def __init__(self, name: str, scratch: str, skip_entries: list[int] | None) -> None:
        self._name, self._scratch, self._skip_entries = name, scratch, frozenset(skip_entries or ())

    def create_applier(self) -> Applier:
        """Return an applier with an empty state. Raises `ConfigError`."""
        machine = load_machine(self._name)
        machine.clock.octopii_environment.create_scratch_dir = lambda: tempfile.mkdtemp(dir=self._scratch)
        return Applier(machine, timer=time.perf_counter, skip_entries=self._skip_entries)

    def load(self, applier: Applier, directory: Path, *, until: int | None, accept_replay: bool) -> Gap:
        """Give a new applier the state of a stopped node as of an entry, or of its last one.

        Raises `ConfigError` if the code may lead to another state than the node had, and prints lesser doubts.
        """
        info = describe_program(applier.state_machine)
        with open_history(directory) as history:
            history.check_class(info)
            warning = "" if accept_replay else history.check_replay(info, self.create_applier, until)
            if until is not None:
                history.load(applier, until)
            gap = load_directory(str(directory), applier, info, vfs=RealFileSystem()) if until is None else Gap()
        if warning:
            print(f"warning: {warning}", file=sys.stderr)
        return gap
