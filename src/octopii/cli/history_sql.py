"""The SQL statements in a history. Those of a large transaction are in the log before its commit, cut into pieces."""

import contextlib
import tempfile
from collections.abc import Iterable, Iterator
from itertools import groupby

import msgspec

from octopii.sql.messages import Execute, Statement, Transaction, Upload, decode_block, decode_command
from octopii.sql.uploads import BadBlock, UploadFile

LARGE_BYTES = 64 << 10
MAX_CHARACTERS = 1000
"""A larger transaction is unreadable as one line of text. It gets a line for each statement, cut at this length."""

MAX_UPLOADS = 4
"""Number of uploads that are kept. A database has one at a time, and refuses the first piece of any other."""


class SqlHistory:
    """Joins the pieces of large transactions. It has to see all SQL commands, in their order."""

    def __init__(self) -> None:
        self._uploads: dict[tuple[str, int | None, int], UploadFile] = {}  # the least recently used one first

    def describe(self, prefix: str, command: bytes, *, in_full: bool) -> Iterable[object] | None:
        """Return the arguments of each line for a command; None if it is no SQL. A piece has no line."""
        try:
            message = decode_command(command)
        except (ValueError, msgspec.DecodeError, RecursionError):
            return None
        if isinstance(message, Upload):
            self._add_piece(prefix, message)
            return ()
        if isinstance(message, Execute):
            statements, uploaded = iter(message.statements), 0
        else:
            statements, uploaded = self._statements(prefix, message.transaction), message.transaction.uploaded_bytes
            if not (uploaded or message.transaction.statements):
                return None  # it has only jobs
        if in_full or len(command) + uploaded <= LARGE_BYTES:
            return [[[each.sql, *filter(None, each.parameters)] for each in statements]]
        return (_shorten(sql, same) for sql, same in groupby(statements, lambda each: each.sql))

    def _add_piece(self, prefix: str, piece: Upload) -> None:
        upload = self._uploads.pop(key := (prefix, piece.turn, piece.seed), None)
        if not piece.offset:
            upload = UploadFile(tempfile.gettempdir(), turn=piece.turn, seed=piece.seed, foreign_keys=False)
        if upload is not None:
            if upload.size == piece.offset:
                upload.append(piece.data)
            self._uploads = dict([*self._uploads.items(), (key, upload)][-MAX_UPLOADS:])

    def _statements(self, prefix: str, transaction: Transaction) -> Iterator[Statement]:
        upload = self._uploads.get((prefix, transaction.turn, transaction.seed))
        if upload is not None and upload.size == transaction.uploaded_bytes:
            with contextlib.suppress(BadBlock):  # the cluster has rejected the commit
                yield from (each for block, _ in upload.blocks(0, decode_block) for each in block.statements)
        elif transaction.uploaded_bytes:
            yield Statement("-- the first statements are missing: the transaction has begun before this history")
        yield from transaction.statements


def _shorten(sql: str, statements: Iterator[Statement]) -> list[list[object]]:
    """Return a statement with the parameters of its first run, and the number of its runs."""
    runs = (parameters for each in statements for parameters in each.parameters)
    first, more = next(runs, []), sum(1 for _ in runs)
    text = repr(first)
    shown: list[object] = [_cut(sql), *filter(None, [first if len(text) <= MAX_CHARACTERS else _cut(text)])]
    return [[*shown, f"... and {more:,} more times"] if more else shown]


def _cut(text: str) -> str:
    """Leave out the middle. The end of a statement has its condition."""
    return text if len(text) <= MAX_CHARACTERS else f"{text[: MAX_CHARACTERS // 2]} ... {text[-MAX_CHARACTERS // 2 :]}"
