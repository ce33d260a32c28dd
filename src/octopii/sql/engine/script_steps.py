"""The steps that a statement of a script may take beyond `MAX_STEPS`.

A script may have to copy the largest table, so no fixed limit suits it. This one grows with the rows that the database
had before the script. So it is the same on all members, and an endless script still ends soon in a test.
"""

from contextlib import closing
from functools import cached_property
from typing import Final

import apsw

from octopii.sql.tokens import quote

STEPS_PER_ROW = 1_000
"""A copy takes two or three steps for each column and index of a row, and a function in Python counts as 200."""

_TABLES: Final = "SELECT name FROM sqlite_schema WHERE type = 'table' AND rootpage > 0 AND name NOT GLOB 'sqlite_*'"
"""Without the statistics, whose rows depend on the build of SQLite."""


class ScriptSteps:
    """Those of one script on the database at `path`."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._is_taken = False

    @cached_property
    def _rows(self) -> int:
        """Counting reads every table, so only a script with a long statement pays for it.

        That statement is running, so another connection counts, which sees none of the script's changes.
        """
        try:
            with closing(apsw.Connection(self._path, flags=apsw.SQLITE_OPEN_READONLY, vfs="octopii")) as connection:
                tables = [str(name) for (name,) in connection.execute(_TABLES)]
                return sum(connection.execute(f"SELECT count(*) FROM {quote(name)}").get for name in tables)
        except apsw.Error as error:
            raise OSError(f"SQLite cannot count the rows of {self._path}: {error}") from error

    def begin_statement(self) -> None:
        """Each statement gets the steps once."""
        self._is_taken = False

    def take(self) -> int:
        """The statement has used up its steps. Return how many more it gets."""
        if self._is_taken:
            return 0
        self._is_taken = True
        return self._rows * STEPS_PER_ROW

    def refusal(self, max_steps: int) -> str:
        """Return the error of a statement that has used up these too."""
        return (
            f"the statement takes more than {max_steps:,} steps (MAX_STEPS), and {STEPS_PER_ROW:,} more for each row "
            "of the database: split it, or add an index"
        )
