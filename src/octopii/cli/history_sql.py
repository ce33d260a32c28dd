"""The SQL statements in a history. Those of a large transaction are in the log before its commit, cut into pieces."""

import contextlib
import tempfile
from collections.abc import Iterable, Iterator
from functools import lru_cache
from itertools import groupby

import msgspec

from octopii.sql.messages import Execute, Statement, Transaction, Upload, decode_block, decode_command
from octopii.sql.uploads import BadBlock, UploadFile
from octopii.typed.commands import split_prefix

LARGE_BYTES = 64 << 10
MAX_CHARACTERS = 1000
"""A larger transaction is unreadable as one line of text. It gets a line for each statement, cut at this length."""

MAX_UPLOADS = 4
"""Number of uploads that are kept. A database has one at a time, but the log also has the pieces that it refused."""


class SqlHistory:
    """Joins the pieces of large transactions. It has to see all SQL commands, in their order."""

    def __init__(self) -> None:
        self._upload = lru_cache(MAX_UPLOADS)(
            lambda _prefix, turn, seed: UploadFile(tempfile.gettempdir(), turn=turn, seed=seed, foreign_keys=False)
        )

    def describe(self, command: bytes, *, as_json: bool) -> Iterable[tuple[str, object]] | None:
        """Return name and arguments of each line for a command; None if it is listed like any other command."""
        prefix, call = split_prefix(command)
        try:
            message = decode_command(call)
        except (ValueError, msgspec.DecodeError, RecursionError):
            return None
        if isinstance(message, Upload):
            if (upload := self._upload(prefix, message.turn, message.seed)).size == message.offset:
                upload.append(message.data)
            return None if as_json else []  # the output of --json is stable
        if isinstance(message, Execute):
            statements, uploaded = iter(message.statements), 0
        else:
            statements, uploaded = self._statements(prefix, message.transaction), message.transaction.uploaded_bytes
            if not (uploaded or message.transaction.statements):
                return None  # it has only jobs
        if as_json or len(call) + uploaded <= LARGE_BYTES:
            return [(f"{prefix}sql", [[each.sql, *filter(None, each.parameters)] for each in statements])]
        return ((f"{prefix}sql", _shorten(sql, same)) for sql, same in groupby(statements, lambda each: each.sql))

    def _statements(self, prefix: str, transaction: Transaction) -> Iterator[Statement]:
        if transaction.uploaded_bytes:
            upload = self._upload(prefix, transaction.turn, transaction.seed)
            if upload.size != transaction.uploaded_bytes:
                yield Statement("-- the first statements are missing: they are long before --since, or not retained")
            else:
                with contextlib.suppress(BadBlock):  # the cluster has rejected the commit
                    yield from (each for block, _ in upload.blocks(0, decode_block) for each in block.statements)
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
