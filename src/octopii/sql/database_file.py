"""`DatabaseFile`: the SQLite file of one state machine, with its connections.

The file is in a scratch directory, so it may be larger than memory. It is never synced: a node builds it again from the
newest snapshot and the log at each start. A snapshot is the file itself, followed by the upload if there is one.

One connection writes. It runs every transaction, whether of an SQL client or of a typed command, and a client's tried
transaction stays open on it until another one needs it (`engine/trial.py`). Plain reads have connections of their own,
which see only what is committed (`engine/reads.py`).
"""

import os
from collections.abc import Callable, Iterator
from functools import cached_property
from itertools import count
from typing import Final

from octopii.environment import Environment
from octopii.machine_api.snapshot_format import SQLITE_HEADER
from octopii.machine_api.snapshot_options import MAY_CHANGE_CODE, RESTORE
from octopii.sql.engine.calls import Functions, check_apsw
from octopii.sql.engine.checkpoints import trim_log
from octopii.sql.engine.database import WAL_FILE_BYTES, Database
from octopii.sql.engine.free_pages import has_few_free_pages
from octopii.sql.engine.frozen import freeze
from octopii.sql.engine.python_patterns import DJANGO_REGEXP, DJANGO_REGEXP_WITH_RE2
from octopii.sql.engine.reads import Reader, delete_database
from octopii.sql.engine.rebuild import IndexRebuild
from octopii.sql.engine.trial import Trial
from octopii.sql.engine.wal_limit import MAX_HELD_BYTES, log_size
from octopii.sql.messages import Failure
from octopii.sql.pages import ResultFiles
from octopii.sql.uploads import UploadFile
from octopii.version import (
    CHANGED_ROWS_VERSION,
    CONNECTION_STATE_VERSION,
    DJANGO_PATTERNS_VERSION,
    RE2_SYNTAX_VERSION,
    SQL_FUNCTIONS_VERSION,
)

_WRITTEN_BYTES: Final = 4 << 20
"""Bytes of a snapshot that a restore writes at a time."""

_FILE_NUMBERS: Final = count(1)
"""No name is used twice, because a retired file is deleted only later."""


class DatabaseFile:
    """Creates an empty file at its first use, unless a snapshot is restored before. One thread at a time uses it.

    `functions` are those of the user's class. Statements follow the rules of `lowest_version` while a lower cluster
    version is active.
    """

    def __init__(self, directory: str, functions: Functions, *, lowest_version: int = 1) -> None:
        check_apsw(OSError)  # any other kind of exception could become the result of a command
        self.directory: Final = directory
        self._functions = tuple(functions)
        self._lowest_version = lowest_version
        self._rebuild: IndexRebuild | None = None  # that of the last restore
        self.path: str = self._new_path()
        self.is_open: bool = False
        """Whether the file has been created or restored."""
        self.results: Final = ResultFiles(directory)
        """The large results that clients are still fetching. They are no part of the state, and outlast a restore."""
        self.upload: UploadFile | None = None
        """The statements that a large transaction has sent ahead of its commit. They are part of the state."""

    # These attributes belong to one file, so a restore replaces them together with `path`.

    @cached_property
    def trial(self) -> Trial:
        """The open transaction of a client, if there is one. It owns the connection that writes."""
        trial = _open_for_writing(self.path)
        self.is_open = True
        return trial

    @cached_property
    def writer(self) -> Database:
        """That connection."""
        return self.trial.database

    @cached_property
    def reader(self) -> Reader:
        """Runs the queries."""
        return Reader(self.path, self.writer, self.results)

    def _new_path(self) -> str:
        return os.path.join(self.directory, f"{next(_FILE_NUMBERS)}.db")

    # --- transactions -------------------------------------------------------------------------------------------------

    def follow_cluster_version(self, version: int) -> None:
        """Let the statements from here on follow the rules of the active cluster version."""
        if version < self._lowest_version:
            version = self._lowest_version
        writer = self.writer
        if writer.cluster_version == version:
            return

        # An open trial has run under the earlier rules: without the new functions, without a hash of its rows, or with
        # the error of a restriction among its results. So no commit may continue it.
        self.trial.end()
        if writer.functions is None and version >= SQL_FUNCTIONS_VERSION:
            writer.define_functions(self._functions)
        regexp = DJANGO_REGEXP_WITH_RE2 if version >= RE2_SYNTAX_VERSION else DJANGO_REGEXP
        if version >= DJANGO_PATTERNS_VERSION and regexp not in (writer.functions or ()):
            writer.define_functions((regexp, *self._functions))
        if writer.row_changes is None and version >= CHANGED_ROWS_VERSION:
            writer.hash_changes()
        writer.cluster_version = version
        if not writer.watches_state and version >= CONNECTION_STATE_VERSION:
            writer.watch_state()
            self.reader.on_schema_change()  # its connections have to begin again too

    def prepare_command(self, environment: Environment) -> None:
        """Let the connection that writes follow the rules of the running command."""
        self.follow_cluster_version(environment.cluster_version)
        # While a pre-copy compares two programs, the changed rows get a second, stricter hash. An open trial has hashed
        # its rows under the previous setting, so a commit must not continue that trial.
        is_precopied = environment.effects.commits is not None
        changes = self.writer.row_changes
        if changes is not None and changes.is_strict != is_precopied:
            self.trial.end()
            changes.is_strict = is_precopied

    def commit(self, time: float, environment: Environment) -> Failure | None:
        """Commit the open transaction, and report a hash of its rows, which the members compare."""
        writer = self.writer
        failure = self.trial.commit(time)
        if writer.is_schema_stale:
            self.on_schema_change()
        if failure is not None:
            return failure

        effects = environment.effects
        changes = writer.row_changes
        if changes is not None and effects.sums is not None:
            effects.changed_rows += changes.total
            if effects.commits is not None:
                is_partial = changes.is_partial or writer.is_schema_stale
                effects.commits.append(None if is_partial else changes.ordered)
        if writer.may_have_deleted:
            self.shrink(environment)
        return None

    def on_schema_change(self) -> None:
        """Tell those who depend on the schema that a committed transaction or a script may have changed it."""
        self.reader.on_schema_change()
        if self._rebuild is not None:
            self._rebuild.on_schema_change()

    def find_upload(self, turn: int | None, seed: int, size: int) -> UploadFile | None:
        """Return the upload if it is that of this transaction, and has just this size."""
        upload = self.upload
        return upload if upload is not None and (upload.turn, upload.seed, upload.size) == (turn, seed, size) else None

    def shrink(self, environment: Environment) -> None:
        """Return free pages and a long log to the disk, unless all of an upload would have to run again."""
        self.shrink_log(environment)
        if self.upload is None and self.writer.should_shrink(is_disk_low=environment.is_disk_low()):
            self.trial.end()
            self.writer.shrink()

    def shrink_log(self, environment: Environment) -> None:
        """Empty a long log on a low disk.

        The last read tries that when it ends, but fails if a trial is open. While the cluster refuses writes, no commit
        comes that would end the trial.
        """
        if environment.is_disk_low() and self.upload is None and log_size(self.path) > MAX_HELD_BYTES:
            self.trial.end()
            trim_log(self.path, MAX_HELD_BYTES)

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def snapshot(self, environment: Environment) -> Callable[[], Iterator[bytes]]:
        """Return a function that copies the present database, while transactions go on."""
        writer = self.writer  # this creates the file, if nothing has used it yet
        self.shrink(environment)
        # A stop or a deploy waits for its snapshot, so it is worth a moment to spare the copy.
        is_awaited = MAY_CHANGE_CODE.get(environment) and not writer.is_checkpointing
        if is_awaited and self.upload is None and has_few_free_pages(self.path):
            self.trial.end()
            writer.shrink()
        pages = freeze(self.path, self._new_path(), prefers_in_place=is_awaited, on_step=environment.on_snapshot_step)
        upload = () if self.upload is None else self.upload.snapshot(self.upload.size)
        path = self.path  # a restore may replace the file meanwhile

        def chunks() -> Iterator[bytes]:
            yield from pages
            # A snapshot holds the log like any read, so the reads that have ended meanwhile could not empty it.
            trim_log(path, MAX_HELD_BYTES if environment.is_disk_low() else WAL_FILE_BYTES)
            yield from upload

        return chunks

    def restore(self, data: memoryview, environment: Environment, *, has_scripts: bool = False) -> IndexRebuild:
        """Replace the file by a snapshot, or by any other SQLite file. Raises `ValueError`.

        A caller that `has_scripts` runs those, and then finishes the rebuild itself.
        """
        pages, saved_upload = split_snapshot(data)
        upload = UploadFile.from_snapshot(self.directory, saved_upload) if saved_upload else None
        path = self._new_path()
        with open(path, "wb") as file:
            for start in range(0, len(pages), _WRITTEN_BYTES):
                if start and RESTORE.get(environment).is_ahead:
                    os.fsync(file)  # or the system writes gigabytes at once later, and the log's syncs wait for that
                file.write(pages[start : start + _WRITTEN_BYTES])
                environment.on_snapshot_step()

        rebuild = IndexRebuild(path, self._functions, environment)
        try:
            rebuild.run(pages)
            if not has_scripts:
                rebuild.finish()
        except BaseException:
            delete_database(path)  # a standby may try one snapshot after another
            raise
        trial = _open_for_writing(path)

        self.retire()
        self.path = path
        self.is_open = True
        self.trial = trial
        self.writer = trial.database
        self.upload = upload
        self._rebuild = rebuild
        return rebuild

    def retire(self) -> None:
        """Close the connections. The file is deleted when the last read on another thread has ended."""
        if self._rebuild is not None:
            self._rebuild.end_warning()
        if self.is_open:
            self.reader.retire()
            del self.reader


def _open_for_writing(path: str) -> Trial:
    """Return a trial that owns a new connection to the file."""
    trial = Trial(Database(path))
    trial.database.close_when_freed(trial)
    return trial


def split_snapshot(data: memoryview) -> tuple[memoryview, memoryview]:
    """Return the database and the upload of a snapshot. Raises `ValueError`."""
    if not data:
        return data, data
    if bytes(data[: len(SQLITE_HEADER)]) != SQLITE_HEADER:
        raise ValueError("not an SQLite database")
    page_bytes = int.from_bytes(data[16:18], "big")
    page_bytes = 65_536 if page_bytes == 1 else page_bytes
    size = page_bytes * int.from_bytes(data[28:32], "big")
    if len(data) != size and not UploadFile.is_snapshot(data[size:]):
        raise ValueError(f"the SQLite database has {len(data):,} bytes instead of {size:,}")
    return data[:size], data[size:]
