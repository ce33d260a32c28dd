"""Finds the header of a CSV file, and checks its rows. Each error is a `ConfigError` that names line and column."""

import csv
import re
from collections.abc import Iterable, Iterator, Sequence
from functools import partial
from itertools import chain
from typing import Final, NamedTuple, TextIO

from octopii.base.text import UNDECODABLE
from octopii.cli.sql.imports.checked_rows import CHUNK_BYTES, CHUNK_ROWS, Chunk, Source
from octopii.cli.sql.imports.columns import BadCell, Column, Table
from octopii.cli.sql.script import MAX_PENDING_CHARACTERS
from octopii.errors import ConfigError
from octopii.sql.dumps.steps import quote
from octopii.sql.engine.database import MAX_VALUE_BYTES

MAX_HEADER_LINE = 100
MAX_TITLE_CHARACTERS = 1 << 20
"""The header has to begin within this many lines and characters, which are in memory together."""

_DELIMITERS: Final = ",;\t|"


class _Header(NamedTuple):
    line: int
    delimiter: str
    has_spaces: bool  # after each delimiter, as in `id, name`; they are then no part of a cell
    cells: list[str]


def read_csv(text: TextIO, name: str, table: Table) -> Source:
    """Read the header of a file. Its rows are checked when the chunks are taken."""
    csv.field_size_limit(MAX_VALUE_BYTES)
    lines = _decoded_lines(text, name)
    beginning: list[str] = []
    size = 0
    while len(beginning) < MAX_HEADER_LINE and size < MAX_TITLE_CHARACTERS and (line := next(lines, "")):
        beginning.append(line)
        size += len(line)

    header = _find_header(beginning, name, table)
    parser = _RowParser(name, header, table)
    return Source(parser.names, parser.chunks(chain(beginning[header.line :], lines)), "line", header.line)


def _decoded_lines(text: TextIO, name: str) -> Iterator[str]:
    for number, line in enumerate(iter(partial(text.readline, MAX_PENDING_CHARACTERS), ""), 1):
        if not line.isascii() and (found := UNDECODABLE.search(line)):
            raise ConfigError(
                f"{name}, line {number}, character {found.start() + 1}: the text is not UTF-8, or is cut off; save the "
                'file as "CSV UTF-8", or convert it, for example with iconv -f WINDOWS-1252 -t UTF-8'
            )
        if len(line) == MAX_PENDING_CHARACTERS:
            raise ConfigError(f"{name}, line {number}: it has {len(line):,} characters or more; is this a CSV file?")
        yield line.removeprefix("\ufeff")  # where files were joined


def _find_header(lines: Sequence[str], name: str, table: Table) -> _Header:
    """Return the first line of only names, or else the first that names the most columns. A title may name one too."""
    best, most = None, 0
    for number, line in enumerate(lines, 1):
        for delimiter in _DELIMITERS:
            cells = next(csv.reader([line[:MAX_TITLE_CHARACTERS]], delimiter=delimiter, skipinitialspace=True))
            count = len({column.position for column in map(table.find, cells) if column})
            if count > most:
                has_spaces = line.count(f"{delimiter} ") == len(cells) - 1 > 0
                best, most = _Header(number, delimiter, has_spaces, cells), count
                if 1 < count == sum(1 for cell in cells if cell.strip()):
                    return best  # the wider header of a joined file must not turn the rows above it into a title
    if best is None:
        names = ",".join(column.name for column in table.columns if not column.is_generated)
        first = next((f"line {n} is {line.strip()!r:.80}" for n, line in enumerate(lines, 1) if line.strip()), "")
        raise ConfigError(
            f"{name} has no header that names a column of {quote(table.name)} ({first or 'it is empty'}); begin the "
            f"CSV file with a line such as: {names}"
        )
    return best


def _folded(cells: Iterable[str]) -> set[str]:
    return {cell.strip().casefold() for cell in cells}


class _RowParser:
    """Turns the lines below a header into rows, whose values are in the order of the table."""

    def __init__(self, name: str, header: _Header, table: Table) -> None:
        self._name = name
        self._header = header
        self._unnamed = [index for index, cell in enumerate(header.cells) if not cell.strip()]
        self._row_lines: list[str] = []  # of the row that is being read
        self._characters = 0  # of the chunk that is being read

        indexes: dict[Column, int] = {}
        for index, cell in enumerate(header.cells):
            if index in self._unnamed:
                continue
            where = f"{name}, line {header.line}, column {index + 1}"
            if (column := table.find(cell)) is None:
                raise ConfigError(f"{where}: {table.lacks(cell.strip())}")
            if indexes.setdefault(column, index) != index:
                raise ConfigError(f"{where}: the header names {quote(column.name)} twice; remove one of these columns")
        # An export has the generated columns too, and the table computes them again.
        stored = [column for column in table.columns if column in indexes and not column.is_generated]
        if not stored:
            raise ConfigError(f"{name}, line {header.line}: the header names only generated columns; add another one")
        self._stored = [(indexes[column], column) for column in stored]
        self.names: Final = [column.name for column in stored]

    def chunks(self, text_lines: Iterable[str]) -> Iterator[Chunk]:
        """Yield all rows but empty ones, and repetitions of the header where files were joined."""
        header = self._header
        reader = csv.reader(
            self._remember(text_lines), delimiter=header.delimiter, skipinitialspace=header.has_spaces, strict=True
        )
        width = len(header.cells)
        repeated = header.cells if width > 1 else None  # a single word may well be a value
        names = _folded(repeated or [])
        lines: list[int] = []
        rows: list[list[str]] = []
        line = header.line + 1
        try:
            for cells in reader:
                if cells and ((first := cells[0].strip()) or "".join(cells).strip()) and cells != repeated:
                    if len(cells) != width:
                        raise self._wrong_width(line, len(cells))
                    if first.casefold() in names and _folded(cells) == names:
                        raise ConfigError(
                            f"{self._name}, line {line}: it looks like another header; split the file above it, or, "
                            "if it is a row, remove it and add it with INSERT"
                        )
                    lines.append(line)
                    rows.append(cells)
                line += len(self._row_lines)
                self._row_lines.clear()
                if len(rows) == CHUNK_ROWS or (rows and self._characters >= CHUNK_BYTES):
                    yield self._convert(lines, rows)
                    lines, rows, self._characters = [], [], 0
        except csv.Error:
            raise self._bad_quote(line) from None
        if rows:
            yield self._convert(lines, rows)

    def _remember(self, lines: Iterable[str]) -> Iterator[str]:
        for line in lines:
            self._row_lines.append(line)
            self._characters += len(line)
            yield line

    def _convert(self, lines: list[int], rows: list[list[str]]) -> Chunk:
        """Convert a column at a time, which takes far fewer calls."""
        cells = list(zip(*rows, strict=True))
        try:
            values = [column.convert_all(cells[index]) for index, column in self._stored]
        except BadCell:
            values = []
        if not values or any("".join(cells[index]).strip() for index in self._unnamed):
            for line, row in zip(lines, rows, strict=True):
                self._check_row(line, row)
        return Chunk(lines, zip(*values, strict=True))

    def _check_row(self, line: int, cells: list[str]) -> None:
        for index, column in self._stored:
            try:
                column.convert(cells[index])
            except BadCell as error:
                raise self._error(line, index, f"{cells[index]!r:.80} {error}") from None
        for index in self._unnamed:
            if cells[index].strip():
                raise self._error(line, index, f"{cells[index]!r:.80} has no name in the header; name or remove it")

    def _wrong_width(self, line: int, count: int) -> ConfigError:
        width = len(self._header.cells)
        if count < width:
            return self._error(line, count, f"the row is cut off after {count} of {width} cells; complete or remove it")
        # Even an empty cell is too much: an unquoted 1,5 may have pushed it there.
        return self._error(
            line,
            width,
            f"the row has {count} cells, but the header has {width}; write numbers like 1234.5, and put a text with "
            f"{self._header.delimiter!r} in quotes",
        )

    def _bad_quote(self, line: int) -> ConfigError:
        """The module `csv` does not say which cell it could not read, so count the good ones before it."""
        delimiter = re.escape(self._header.delimiter)
        spaces = " *+" if self._header.has_spaces else ""
        good_cell = re.compile(rf'{spaces}(?:"(?:[^"]++|"")*+"|(?!")[^{delimiter}\r\n]*+){delimiter}')
        text = "".join(self._row_lines)
        index = offset = 0
        while (found := good_cell.match(text, offset)) and found.end() - offset <= MAX_VALUE_BYTES:
            index, offset = index + 1, found.end()
        if not text[offset:].lstrip(" ").startswith('"'):
            return self._error(line, index, f"the cell has more than {MAX_VALUE_BYTES:,} characters; shorten it")
        return self._error(
            line, index, 'the quote is not closed where the cell ends; close it, and write "" for a quote within it'
        )

    def _error(self, line: int, index: int, text: str) -> ConfigError:
        name = "".join(self._header.cells[index : index + 1]).strip()
        column = f"column {index + 1} ({name})" if name else f"column {index + 1}"
        return ConfigError(f"{self._name}, line {line}, {column}: {text}")
