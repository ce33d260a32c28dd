"""Decides from the records of earlier runs where an import begins. If that is not certain, the user has to choose.

A file is recognised by its rows, so it may have been renamed, or saved in another way.
"""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from typing import NamedTuple

from msgspec.structs import replace

from octopii.cli.sql.imports.checked_rows import CheckedRows, RowCursor
from octopii.cli.sql.imports.records import Record, Records
from octopii.errors import ConfigError


class Start(NamedTuple):
    """The record of a run with its name, a cursor at its first row, and what the user should know, if anything."""

    name: str
    record: Record
    cursor: RowCursor
    note: str = ""


@dataclass(frozen=True, kw_only=True)
class StartFinder:
    """`fresh` is the record of an import without earlier runs. `count_rows` counts the table's rows up to a limit."""

    records: Records
    rows: CheckedRows
    fresh: Record
    count_rows: Callable[[int], int]

    def find(self) -> Start:
        """Return where to begin: at the line of `--from`, or after the rows that are in. Raises `ConfigError`."""
        chosen_line = self.fresh.chosen_line
        earlier = {
            name: self.records.settle(name, record)
            for name, record in self.records.read().items()
            if self._may_be_same_file(record)
        }
        loaded = {name: each for name, each in earlier.items() if each.pending or each.done.rows > each.skipped}
        note = ""
        if chosen_line is None and loaded and not self.count_rows(1):
            note = f"the table is empty again, so all rows of {self.rows.name} are loaded"
        elif chosen_line is None:
            for name, record in loaded.items():
                if start := self._continue(name, record):
                    return start
        else:
            # Whoever repeats a command that has failed wants to continue it. If that cannot be done, `--from` is the
            # answer to an error that has said so.
            for name, record in loaded.items():
                if record.chosen_line == chosen_line and not record.is_finished:
                    with contextlib.suppress(ConfigError):
                        if start := self._continue(name, record):
                            return start

        for name, record in earlier.items():
            if not record.is_finished:
                self.records.delete(name)
        cursor = RowCursor(self.rows)
        cursor.skip_to_line(chosen_line or 1)
        record = replace(self.fresh, skipped=cursor.position.rows, done=cursor.position)
        # Two runs that begin at the same moment choose the same name, so only one of them can create the record.
        return Start(f"{self.rows.digest}{record.part or ''}", record, cursor, note)

    def _may_be_same_file(self, record: Record) -> bool:
        # After a finished import, a file of the same name with other rows is the next delivery.
        is_same_unfinished = record.path == self.fresh.path and not record.is_finished
        return record.may_be_of_part(self.fresh.part) and (
            is_same_unfinished or record.first_row == self.fresh.first_row
        )

    def _continue(self, name: str, record: Record) -> Start | None:
        """Return the start after an earlier run, or None if that has finished another file."""
        file, unit = self.rows.name, self.rows.source.unit
        cursor = RowCursor(self.rows)
        cursor.skip_rows(record.done.rows)
        count = record.done.rows - record.skipped
        again = "to load all rows again, add --from 1"

        if cursor.position.digest != record.done.digest:
            if record.is_finished and record.path != self.fresh.path:
                return None
            raise ConfigError(
                f"an earlier run has loaded {record.path} {describe_progress(record, unit)}, but {file} has other rows "
                f"there; add --from with the first {unit} that is not in the table, or --from 1 to load all rows"
            )
        line = cursor.next_line
        if record.pending is not None:
            cursor.skip_rows(record.pending.rows - record.done.rows)
            raise ConfigError(
                f"the rows of {file} before {unit} {line} are in, but the cluster no longer knows whether an earlier "
                f"run has committed its last batch (idempotency_ttl has passed, or it had another certificate); if "
                f"the table has the row of {unit} {line}, add --from {cursor.next_line}, and otherwise --from {line}"
            )
        if record.is_finished and record.done.rows == self.rows.count:
            raise ConfigError(f"an earlier run has already loaded the rows of {file}; {again}")
        if record.is_finished or self.count_rows(count) < count:
            doubt = "and has finished" if record.is_finished else "but the table now has fewer rows"
            raise ConfigError(
                f"an earlier run has loaded the rows of {file} before {unit} {line}, {doubt}; to load only the others, "
                f"add --from {line}; {again}"
            )
        note = f"an earlier run has loaded the rows of {file} before {unit} {line}, so this one continues there"
        continued = replace(self.fresh, chosen_line=record.chosen_line, skipped=record.skipped, done=cursor.position)
        return Start(name, continued, cursor, note)


def describe_progress(record: Record, unit: str) -> str:
    """Return how far an import has come, in words such as "up to line 7 (6 rows)"."""
    text = f"up to {unit} {record.done.line} ({count_of_rows(record.done.rows - record.skipped)})"
    return text if record.pending is None else f"{text}, and perhaps up to {unit} {record.pending.line}"


def count_of_rows(count: int) -> str:
    """Return a number with its noun."""
    return "1 row" if count == 1 else f"{count:,} rows"
