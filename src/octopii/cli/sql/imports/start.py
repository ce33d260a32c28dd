"""Decides from the records of earlier runs where an import begins. If that is not certain, the user has to choose.

A file is recognised by its rows, so it may have been renamed, or saved in another way.
"""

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
        stored = {name: each for name, each in self.records.read().items() if each.may_be_of_part(self.fresh.part)}
        earlier = {
            name: self.records.settle(name, each) for name, each in stored.items() if self._may_be_same_file(each)
        }
        note = ""
        if self.count_rows(1):
            for name, record in earlier.items():
                if self._may_continue(record) and (start := self._continue_or_ask(name, record)):
                    return start
        else:
            if self.fresh.chosen_line is None and any(each.has_rows for each in earlier.values()):
                note = f"the table is empty again, so all rows of {self.rows.name} are loaded"
            # The rows of other files are gone too. Once this run has added some, nothing would show that any more.
            for name, record in (stored | earlier).items():
                if record.done.rows > record.skipped:
                    self.records.delete(name)
                    earlier.pop(name, None)

        cursor = RowCursor(self.rows)
        cursor.skip_to_line(self.fresh.chosen_line or 1)
        for name, record in earlier.items():
            # Whoever loads all rows of a file with another name does not complete the earlier one, which can go on.
            is_another_file = record.has_rows and record.path != self.fresh.path and not cursor.position.rows
            if not record.is_finished and not is_another_file:
                self.records.delete(name)
        record = replace(self.fresh, skipped=cursor.position.rows, done=cursor.position)
        # Two runs that begin at the same moment choose the same name, so only one of them can create the record.
        return Start(f"{self.rows.digest}{record.part or ''}", record, cursor, note)

    def _may_be_same_file(self, record: Record) -> bool:
        # After a finished import, a file of the same name with other rows is the next delivery.
        is_same_unfinished = record.path == self.fresh.path and not record.is_finished
        return is_same_unfinished or record.first_row == self.fresh.first_row

    def _may_continue(self, record: Record) -> bool:
        if self.fresh.chosen_line is None:
            return record.has_rows or record.skipped > 0
        # Whoever repeats a command that has failed wants to continue it.
        return record.has_rows and record.chosen_line == self.fresh.chosen_line and not record.is_finished

    def _continue_or_ask(self, name: str, record: Record) -> Start | None:
        """Like `_continue`. The `--from` of a failed run answers its error only if the user has seen that error."""
        try:
            return self._continue(name, record)
        except ConfigError:
            if record.asked_about != self.rows.digest:
                self.records.write(name, replace(record, asked_about=self.rows.digest))
            elif self.fresh.chosen_line is not None:
                return None
            raise

    def _continue(self, name: str, record: Record) -> Start | None:
        """Return the start after an earlier run, or None if that has loaded another file."""
        file, unit = self.rows.name, self.rows.source.unit
        cursor = RowCursor(self.rows)
        cursor.skip_rows(record.done.rows)
        again = "to load all rows again, add --from 1"

        if cursor.position.digest != record.done.digest:
            if record.path != self.fresh.path and (record.is_finished or self.fresh.chosen_line is not None):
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
        if doubt := self._doubt(record):
            raise ConfigError(
                f"an earlier run has loaded the rows of {file} before {unit} {line}, {doubt}; to load only the others, "
                f"add --from {line}; {again}"
            )
        note = f"an earlier run has loaded the rows of {file} before {unit} {line}, so this one continues there"
        continued = replace(self.fresh, chosen_line=record.chosen_line, skipped=record.skipped, done=cursor.position)
        return Start(name, continued, cursor, note)

    def _doubt(self, record: Record) -> str:
        """Return why the user may not want to continue after the rows of a run, or an empty text."""
        count = record.done.rows - record.skipped
        if record.is_finished:
            return "and has finished"
        if record.skipped and self.fresh.chosen_line is None:
            return f"except for those that --from {record.chosen_line} has left out"
        return "but the table now has fewer rows" if self.count_rows(count) < count else ""


def describe_progress(record: Record, unit: str) -> str:
    """Return how far an import has come, in words such as "up to line 7 (6 rows)"."""
    text = f"up to {unit} {record.done.line} ({count_of_rows(record.done.rows - record.skipped)})"
    return text if record.pending is None else f"{text}, and perhaps up to {unit} {record.pending.line}"


def count_of_rows(count: int) -> str:
    """Return a number with its noun."""
    return "1 row" if count == 1 else f"{count:,} rows"
