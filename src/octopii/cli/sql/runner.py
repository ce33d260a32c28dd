"""Sends the statements of a script in few calls, and names the line of an error.

Within a transaction that the script has begun, a run of INSERTs of constants into one table becomes one statement.
"""

import contextlib
import sqlite3
from collections.abc import Callable, Iterator

import apsw

from octopii.cli.sql.script import Piece, place
from octopii.cli.sql.steps import BATCH_BYTES, error_at, send
from octopii.sql import Connection, Cursor
from octopii.sql.dumps.foreign import CONSTANT_INSERT, DumpTranslator, spell_infinity
from octopii.sql.dumps.steps import Step, reading


class ScriptRunner:
    """Runs the statements of one script. Its methods raise `sqlite3.Error`.

    Without a `source`, not even an empty one, errors name no line. Only a runner that `merges` holds INSERTs back.
    """

    def __init__(
        self, db: Connection, show: Callable[[Cursor], None], source: str | None, *, merges: bool = True
    ) -> None:
        self._db = db
        self._show = show
        self._source = source
        self._merges = merges
        self._translator = DumpTranslator()
        self._has_begun = False  # whether this script has begun the open transaction
        self._insert = ""  # the pending statements up to their rows
        self._pending: list[tuple[Piece, str]] = []  # each with its rows
        self._pending_characters = 0

    def run(self, piece: Piece) -> None:
        """Run a statement and show its rows, or hold it back."""
        with self._errors_at(piece):
            steps, is_sent = self._translator.translate(piece.text, in_transaction=self._db.in_transaction)
        if steps is not None:
            self._send(steps, piece)
        if not is_sent:
            return
        piece = Piece(spell_infinity(piece.text), piece.last_line)
        found = CONSTANT_INSERT.fullmatch(piece.text)
        if found and self._merges and self._has_begun and self._db.in_transaction:
            if found[1] != self._insert or self._pending_characters + len(piece.text) > BATCH_BYTES:
                self._send_pending()
            self._insert = found[1]
            self._pending.append((piece, found[2]))
            self._pending_characters += len(piece.text)
            return
        self.flush()
        was_in_transaction = self._db.in_transaction
        self._execute(piece)
        if self._db.in_transaction != was_in_transaction:
            self._has_begun = not was_in_transaction

    def flush(self) -> None:
        """Run the INSERTs that are held back. The last one runs alone, so that `changes()` is as expected."""
        if self._pending:
            last, _ = self._pending.pop()
            self._send_pending()
            self._execute(last)

    def finish(self) -> None:
        """Run all that is held back, at the end of the script."""
        self.flush()
        self._send(self._translator.finish(), None)

    def close(self) -> None:
        """Drop all that is held back."""
        self._translator.close()

    def _send(self, steps: Iterator[Step], piece: Piece | None) -> None:
        self.flush()
        with self._errors_at(piece), reading("a virtual table"):
            send(self._db, steps)

    def _send_pending(self) -> None:
        pending, self._pending, self._pending_characters = self._pending, [], 0
        if not pending:
            return
        try:
            self._db.execute(self._insert + ",".join(rows for _, rows in pending))
        except sqlite3.Error as error:
            if self._db.in_transaction and hasattr(error, "sqlite_errorcode"):
                for piece, _ in pending:  # to find the line; the transaction is dropped afterwards
                    self._execute(piece)
            if self._source is None:
                raise
            lines = f"{place(self._source, pending[0][0].line_at(0))} to {pending[-1][0].last_line}"
            raise error_at(lines, error)  # noqa: B904  (it keeps the cause)

    def _execute(self, piece: Piece) -> None:
        with self._errors_at(piece):
            self._show(self._db.execute(piece.text))

    @contextlib.contextmanager
    def _errors_at(self, piece: Piece | None) -> Iterator[None]:
        try:
            yield
        except sqlite3.Error as error:
            if self._source is None or piece is None:
                raise
            line = piece.line_at(_error_offset(piece.text, str(error)))
            raise error_at(place(self._source, line), error)  # noqa: B904  (it keeps the cause)


def _error_offset(sql: str, message: str) -> int:
    """Return where a statement has a syntax error, which a node does not say; 0 for any other error."""
    if message.endswith("syntax error") or message.startswith("unrecognized token"):
        with contextlib.closing(apsw.Connection(":memory:")) as parser:
            try:
                parser.execute(sql, explain=1)
            except apsw.Error as error:
                if str(error) == message:
                    return len(sql.encode()[: max(0, getattr(error, "error_offset", 0))].decode(errors="ignore"))
    return 0
