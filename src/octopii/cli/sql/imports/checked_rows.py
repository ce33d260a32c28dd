"""Keeps the rows of an import in a temporary file, from their check until they are sent.

So the file is parsed once, may be a pipe, and cannot change between the check and the commits. The temporary file is a
sequence of blocks: a length of 4 bytes (big-endian), then the lines and the encoded rows of a `Chunk` as MessagePack.
"""

import struct
import tempfile
from bisect import bisect_left, bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from itertools import accumulate
from typing import Final, NamedTuple

import msgspec
import xxhash

from octopii.errors import ConfigError
from octopii.sql.dumps.steps import RawText
from octopii.sql.engine.database import MAX_VALUE_BYTES
from octopii.sql.messages import Row, Value, encode

CHUNK_ROWS = 1000
CHUNK_BYTES = 256 << 10
"""A chunk ends when it has this many rows, or about this many bytes."""

_LENGTH: Final = struct.Struct(">I")
_decode_block: Final = msgspec.msgpack.Decoder(tuple[list[int], list[bytes]]).decode
_decode_row: Final = msgspec.msgpack.Decoder(list).decode


class Chunk(NamedTuple):
    """Some rows, and the line in which each begins. In an SQLite file, the number of a row is its line."""

    lines: Sequence[int]
    rows: Iterable[Row]


class Source(NamedTuple):
    """A file that is being read. `unit` is "line" or "row", and `header_line` is 0 if there is no header."""

    columns: list[str]
    chunks: Iterator[Chunk]
    unit: str
    header_line: int = 0
    counter: int = 0
    """The highest number that AUTOINCREMENT has given to a row, which may have been deleted since."""


class Position(msgspec.Struct, frozen=True):
    """The point after the first `rows` of a file, with their digest, and the line of the last one."""

    rows: int = 0
    digest: str = ""
    line: int = 0


class CheckedRows:
    """All rows of the file `name`. Close it afterwards."""

    def __init__(self, name: str, source: Source) -> None:
        self.name: Final = name
        self.source: Final = source
        self.count: int = 0
        self._file = tempfile.TemporaryFile()  # noqa: SIM115
        self._digest = xxhash.xxh3_128(encode(source.columns))

    def fill(self, on_count: Callable[[int], None]) -> None:
        """Read the source to its end. Raises `ConfigError` for a fault in it, and `OSError`."""
        for lines, rows in self.source.chunks:
            encoded = list(map(encode, rows))
            if len(largest := max(encoded, key=len)) > MAX_VALUE_BYTES:
                raise ConfigError(
                    f"{self.place(lines[encoded.index(largest)])}: the row has more than {MAX_VALUE_BYTES:,} bytes "
                    "(MAX_VALUE_BYTES); shorten or remove it"
                )
            self._append(encode((list(lines), encoded)))
            self._digest.update(b"".join(encoded))
            self.count += len(encoded)
            on_count(self.count)

    def _append(self, block: bytes) -> None:
        try:
            self._file.write(_LENGTH.pack(len(block)) + block)
            self._file.flush()
        except OSError as error:
            raise OSError(
                f"cannot keep the checked rows in {tempfile.gettempdir()}: {error}; set TMPDIR to a directory with "
                f"room for a copy of {self.name}"
            ) from None

    @property
    def digest(self) -> str:
        """That of all rows. It does not depend on how the file was saved."""
        return self._digest.hexdigest()

    def place(self, line: int) -> str:
        """Return the place for an error message."""
        return f"{self.name}, {self.source.unit} {line}"

    def blocks(self) -> Iterator[tuple[list[int], list[bytes]]]:
        """Yield the lines and the encoded rows of each chunk. Several such iterators can take turns."""
        offset = 0
        while True:
            self._file.seek(offset)
            if not (length := self._file.read(_LENGTH.size)):
                return
            block = self._file.read(*_LENGTH.unpack(length))
            offset = self._file.tell()
            yield _decode_block(block)

    def close(self) -> None:
        """Delete the temporary file."""
        self._file.close()


class RowCursor:
    """Moves through checked rows, from their beginning."""

    def __init__(self, rows: CheckedRows) -> None:
        self.position: Position = Position()
        self._blocks = rows.blocks()
        self._digest = xxhash.xxh3_128(encode(rows.source.columns))
        self._lines: list[int] = []  # of the rows after the position that are in memory
        self._rows: list[bytes] = []

    def count_within(self, max_rows: int, max_bytes: int) -> int:
        """Return how many of the next rows are within both limits: at least one, unless this is the end."""
        size = sum(map(len, self._rows))
        while len(self._rows) < max_rows and size < max_bytes and (block := next(self._blocks, None)):
            self._lines += block[0]
            self._rows += block[1]
            size += sum(map(len, block[1]))
        ends = list(accumulate(map(len, self._rows[:max_rows])))
        return bisect_right(ends, max_bytes) or min(1, len(ends))

    @property
    def next_line(self) -> int:
        """The line of the next row; at the end, the line after the last one."""
        return self._lines[0] if self.count_within(1, CHUNK_BYTES) else self.position.line + 1

    def values(self, count: int) -> list[Value]:
        """Return the values of the next rows in one list. `count_within` must have counted these rows."""
        values = [value for row in map(_decode_row, self._rows[:count]) for value in row]
        if dict in map(type, values):  # MessagePack has made a map of each `RawText`
            return [RawText(**value) if isinstance(value, dict) else value for value in values]
        return values

    def position_after(self, count: int) -> Position:
        """Return where `advance` would lead."""
        digest = self._digest.copy()
        digest.update(b"".join(self._rows[:count]))
        return Position(self.position.rows + count, digest.hexdigest(), self._lines[count - 1])

    def advance(self, count: int) -> None:
        """Move past rows that `count_within` has counted."""
        self.position = self.position_after(count)
        self._digest.update(b"".join(self._rows[:count]))
        del self._lines[:count], self._rows[:count]

    def skip_rows(self, count: int) -> None:
        """Move past this many rows, or to the end."""
        while count and (step := self.count_within(min(count, CHUNK_ROWS), CHUNK_BYTES)):
            self.advance(step)
            count -= step

    def skip_to_line(self, line: int) -> None:
        """Move to the first row that begins in this line or later, or to the end."""
        while self.count_within(CHUNK_ROWS, CHUNK_BYTES) and (step := bisect_left(self._lines, line)):
            self.advance(step)
