"""Rebuilds the indexes of a restored file whose entries another SQLite, or other functions, may have computed.

An index is *computed* if it is partial, or covers an expression or a virtual column. If those give other values than
before, the index misses rows and accepts duplicates, and a DELETE can find it corrupt, which halts every member.

The header of a snapshot names the SQLite that has taken it (`frozen.py`). That one has also computed all entries,
because it has rebuilt those of any other when it restored its file. A rebuild changes nothing in a sound index, and
keeps the order of the schema. So members agree, whichever snapshot each of them has loaded.

Rows that were different may get equal keys. A deploy stops then. Any other restore has to open the data, and must not
leave a stale index, so it rebuilds the index without UNIQUE (`uniqueness.py`). The schema keeps a mark of that, so
every member that loads the file finds it, and has a warning in its status until the index is replaced or dropped.
"""

import threading
from collections.abc import Iterator
from contextlib import closing, contextmanager
from typing import Any, Final

import apsw

from octopii.base.log_text import get_logger, one_line
from octopii.environment import Environment
from octopii.environment.scripts import RunningScript
from octopii.machine_api.snapshot_options import RESTORE, RESTORED_PART, Rebuild
from octopii.sql.engine import uniqueness
from octopii.sql.engine.calls import Functions, calls_any, define_for_indexes
from octopii.sql.engine.database import STEPS_PER_CHECK
from octopii.sql.engine.frozen import is_of_this_sqlite
from octopii.sql.engine.python_patterns import DJANGO_REGEXP_WITH_RE2
from octopii.sql.engine.result_codes import check_is_result
from octopii.sql.engine.vfs import HOST
from octopii.sql.tokens import quote
from octopii.version import CLUSTER_VERSION

logger: Final = get_logger("octopii.node")

_COMPUTED_INDEXES: Final = """
    SELECT own.rowid, CAST(ifnull(own.sql, '') || ';' || iif(
        EXISTS (SELECT 1 FROM pragma_table_xinfo(own.tbl_name) WHERE hidden = 2),
        (SELECT sql FROM sqlite_schema WHERE type = 'table' AND name = own.tbl_name COLLATE NOCASE),
        ''
    ) AS BLOB)
    FROM sqlite_schema AS own JOIN pragma_index_list(own.tbl_name) AS listed ON listed.name = own.name
    WHERE own.type = 'index' AND (listed.partial OR EXISTS (
        SELECT 1 FROM pragma_index_info(own.name)
        WHERE cid = -2 OR cid IN (SELECT cid FROM pragma_table_xinfo(own.tbl_name) WHERE hidden = 2)
    ))
    ORDER BY own.rowid
"""
"""Lists the row of each in the schema, with its definition, and that of its table if this has virtual columns."""

_NAME_OF_ROW: Final = "SELECT name FROM sqlite_schema WHERE rowid = ?"
_ROW_OF_NAME: Final = "SELECT rowid FROM sqlite_schema WHERE type = 'index' AND name = ?"


class IndexRebuild:
    """That of one restore: `run`, and then `finish`. The methods raise `OSError` for a fault of this host."""

    def __init__(self, path: str, functions: Functions, environment: Environment) -> None:
        self._path = path
        self._functions = (DJANGO_REGEXP_WITH_RE2, *functions)
        self._own_names = {each.name.lower() for each in functions}  # no deploy of the user changes Octopii's
        self._environment = environment
        self._options = RESTORE.get_for_any_clock()
        self._place = RESTORED_PART.get()
        self.failures: dict[str, str] = {}
        """By the name of an index, why it could not be rebuilt as it was defined."""

    def run(self, snapshot: memoryview) -> None:
        """Rebuild what may be stale in the file, which is a copy of `snapshot`."""
        has_other_sqlite = not is_of_this_sqlite(snapshot)
        if not snapshot or not (has_other_sqlite or self._options.rebuild is Rebuild.FOR_OTHER_PROGRAM):
            return

        with self._connect() as connection:
            define_for_indexes(connection, self._functions)
            indexes: Any = connection.execute(_COMPUTED_INDEXES).fetchall()
            for row, definition in indexes:
                if self._options.rebuild is Rebuild.NOTHING:
                    _warn_of_kept(connection.execute(_NAME_OF_ROW, (row,)).get)
                elif has_other_sqlite or calls_any(definition.decode(errors="replace"), self._own_names):
                    self._rebuild(connection, row)

    def retry(self) -> None:
        """Try the failed indexes again, because scripts may have corrected their rows, or dropped them."""
        if not self.failures:
            return
        failed = list(self.failures)
        self.failures.clear()
        with self._connect() as connection:
            define_for_indexes(connection, self._functions)
            for name in failed:
                for (row,) in connection.execute(_ROW_OF_NAME, (name,)).fetchall():
                    uniqueness.put_back(connection, name)
                    self._rebuild(connection, row)

    def finish(self) -> None:
        """Raise `ValueError` if a failure has to stop a deploy. Otherwise, warn of each index that needs a repair."""
        if self.failures and self._options.is_before_switch:
            name, reason = next(iter(self.failures.items()))
            raise ValueError(
                f"the index {name!r} cannot be rebuilt with the SQLite and the SQL functions of this program: "
                f"{one_line(reason)}. Correct the rows or drop the index while the earlier program runs, and then "
                "deploy again"
            )

        suspended = self._update_warning()
        for name, reason in self.failures.items():
            _warn_of_failure(name, reason, is_suspended=name in suspended)

    def on_schema_change(self) -> None:
        """A committed transaction or a script may have repaired an index. Only a restore can suspend one."""
        if self._path in self._options.index_warnings:
            self._update_warning()

    def end_warning(self) -> None:
        """Withdraw the warning about this file."""
        self._options.index_warnings.pop(self._path, None)

    def _update_warning(self) -> dict[str, str]:
        """Tell the replica which indexes lack UNIQUE, and return their earlier definitions by name."""
        with self._connect() as connection:
            suspended = uniqueness.list_suspended(connection)
        self.end_warning()
        if suspended:
            texts = [_describe_suspended(name, definition, self._place) for name, definition in suspended.items()]
            self._options.index_warnings[self._path] = "\n".join(texts)
        return suspended

    def _rebuild(self, connection: apsw.Connection, row: object) -> None:
        name = connection.execute(_NAME_OF_ROW, (row,)).get  # it changes if another index of its table has failed
        try:
            self._reindex(connection, name)
        except apsw.ConstraintError:
            name = uniqueness.suspend(connection, name)
            self._reindex(connection, name)
            self.failures[name] = uniqueness.describe_duplicates(connection, name)
        except apsw.Error as error:  # a function is missing, or fails for a row
            check_is_result(getattr(error, "extendedresult", 0), str(error), CLUSTER_VERSION)
            self.failures[name] = str(error)

    def _reindex(self, connection: apsw.Connection, name: str) -> None:
        """Run REINDEX without a limit of steps. The node shows it in its status, and ends it when it stops."""
        environment = self._environment
        stopped = threading.Event()

        def on_steps() -> bool:
            environment.on_snapshot_step()
            return stopped.is_set()

        environment.scripts.running = RunningScript(f"REINDEX {one_line(name)}", stopped.set)
        connection.set_progress_handler(on_steps, STEPS_PER_CHECK)
        try:
            connection.execute(f"REINDEX main.{quote(name)}")
        except apsw.InterruptError:
            raise InterruptedError(f"the node has stopped during the rebuild of the index {name!r}") from None
        finally:
            connection.set_progress_handler(None)
            environment.scripts.running = None

    @contextmanager
    def _connect(self) -> Iterator[apsw.Connection]:
        HOST.path = self._path  # a large sort then has its files beside the database
        try:
            with closing(apsw.Connection(self._path, vfs="octopii")) as connection:
                connection.execute("PRAGMA synchronous=off; PRAGMA secure_delete=fast").fetchall()
                yield connection
        except apsw.Error as error:
            raise OSError(f"SQLite cannot check the indexes of {self._path}: {error}") from error


def _warn_of_kept(name: str) -> None:
    logger.warning(
        "another version of SQLite has written the index %r, which may miss rows and accept duplicates now. "
        "The nodes rebuild it only from cluster version 10 on, so run REINDEX as soon as this program is active",
        name,
    )


def _warn_of_failure(name: str, reason: str, *, is_suspended: bool) -> None:
    """The reason quotes rows, so it belongs in the log output, and not in a status."""
    if is_suspended:
        text = "the index %r has been rebuilt without UNIQUE: %s. Correct the rows, and create it again"
    else:
        text = "the index %r cannot be rebuilt, and may not match its table: %s. Drop it before any other write"
    logger.warning(text, name, one_line(reason))


def _describe_suspended(name: str, unique_definition: str, place: str) -> str:
    part = f" of the part {place.removesuffix(':')!r}" if place else ""
    # Without a transaction, a duplicate that remains would leave no index at all, and so no warning.
    return one_line(
        f"the index {name!r}{part} accepts duplicates: it could not be rebuilt as a unique one. Correct the rows, and "
        f"then run this in one transaction, or deploy it as a script: DROP INDEX IF EXISTS {quote(name)}; "
        f"{unique_definition}"
    )
