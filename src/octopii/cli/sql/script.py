"""Decodes a script, and splits it into statements and dot commands. Line ends within quotes stay as they are."""

import re
from collections.abc import Iterable, Iterator
from typing import BinaryIO, Final, NamedTuple

from octopii.base.text import UNDECODABLE, open_text
from octopii.errors import ConfigError
from octopii.sql.tokens import StatementSplitter, strip_leading_comments

MAX_PENDING_CHARACTERS = 64 << 20
"""Maximum length of a line or statement, so that a quote that is never closed does not fill the memory."""

_UNREADABLE: Final = re.compile(rf"\0|{UNDECODABLE.pattern}")
_LINE_END: Final = re.compile(r"\r\n?|\n")


class Piece(NamedTuple):
    """A statement from its first word on, or a dot command; and the number of the line in which it ends."""

    text: str
    last_line: int

    def line_at(self, offset: int) -> int:
        """Return the number of the line with this character of the text."""
        return self.last_line - len(_LINE_END.findall(self.text.rstrip("\r\n"), offset))


def place(source: str, line: int) -> str:
    """Return the place for an error message. Standard input has no `source`."""
    return f"{source}, line {line}" if source else f"line {line}"


def read_lines(file: BinaryIO, source: str) -> Iterator[str]:
    """Yield the lines of a script with their ends. Raises `ConfigError` for a database."""
    with open_text(file) as text:
        line = text.readline(MAX_PENDING_CHARACTERS + 1)
        if line.startswith("SQLite format 3\0"):
            raise ConfigError(f"{source or 'the input'} is a database, not a script; load it with .restore FILE")
        while line:
            yield line
            line = text.readline(MAX_PENDING_CHARACTERS + 1)


class ScriptParser:
    """Turns lines into pieces. Its methods raise `ConfigError` for a line that is no text, or too long."""

    def __init__(self, source: str) -> None:
        self._source = source
        self._splitter = StatementSplitter()
        self._line = 0
        self._pending = 0  # characters since the last piece
        self._first_pending_line = 1

    @property
    def is_between_pieces(self) -> bool:
        """Whether no statement or comment is open."""
        return self._splitter.is_between_statements

    def parse(self, lines: Iterable[str]) -> Iterator[Piece]:
        """Yield the pieces of a whole script. Its last statement needs no semicolon."""
        for line in lines:
            yield from self.feed(line)
        if rest := self._splitter.finish():
            yield Piece(strip_leading_comments(rest), self._line)

    def feed(self, line: str) -> Iterator[Piece]:
        """Take the next line, and yield the pieces that it completes."""
        self._line += 1
        if self.is_between_pieces:
            self._splitter.finish()
            self._pending, self._first_pending_line = 0, self._line
            line = line.removeprefix("\ufeff")  # also where files were joined
        self._check(line)
        if self.is_between_pieces and line.lstrip().startswith("."):
            yield Piece(line.strip(), self._line)
            return
        for statement in self._splitter.feed(line.removesuffix("\r")):
            self._pending, self._first_pending_line = 0, self._line
            yield Piece(strip_leading_comments(statement), self._line)
        if line.endswith("\r"):  # for SQLite, a carriage return alone does not end a comment
            list(self._splitter.feed("\r" if self._splitter.in_quotes else "\n"))

    def _check(self, line: str) -> None:
        self._pending += len(line)
        if self._pending > MAX_PENDING_CHARACTERS:
            raise ConfigError(
                f"{place(self._source, self._first_pending_line)}: the line or statement has more than "
                f"{MAX_PENDING_CHARACTERS:,} characters; look for a quote that is not closed"
            )
        if ("\0" in line or not line.isascii()) and (found := _UNREADABLE.search(line)):
            where = f"{place(self._source, self._line)}, column {found.start() + 1}"
            if found[0] == "\0":
                raise ConfigError(f"{where}: SQL cannot contain the character NUL; write char(0)")
            raise ConfigError(
                f"{where}: the text is not UTF-8, or is cut off; save the script as UTF-8, for example with "
                "iconv -f WINDOWS-1252 -t UTF-8"
            )
