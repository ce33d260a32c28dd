"""Each output mode prints values so that they can be read back."""

import csv
import io
import json
import random

import pytest
from rich.console import Console
from rich.table import Column, Table

from octopii.cli import terminal
from octopii.cli.sql import rows
from octopii.cli.sql.table import format_table
from octopii.errors import ConfigError
from tests.cli.screen import Screen, on_terminal
from tests.cli.sql.databases import TEXTS, Shell


def printed(mode: str, names: list[str], *values: tuple[object, ...], screen: io.TextIOWrapper | None = None) -> str:
    """Return the output in a pipe, or on a screen."""
    stream = screen or io.TextIOWrapper(io.BytesIO(), "utf-8", newline="", write_through=True)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("sys.stdout", stream)
        rows.print_rows(mode, names, values)
    return stream.buffer.getvalue().decode()


def test_csv_is_read_back() -> None:
    """No text splits a row, different BLOBs differ, and NULL differs from an empty text."""
    text = printed("csv", ["a,b"], *((one,) for one in TEXTS), (None,))
    assert list(csv.reader(io.StringIO(text, newline=""))) == [["a,b"], *([one] for one in TEXTS), [""]]
    values = (b"\xff", b"\0", b"X'FF'", b"text", None, "", 0.1 + 0.2, 'a"b')
    assert printed("csv", ["x"], values) == "x\nX'FF',X'00',X'5827464627',text,,\"\",0.30000000000000004,\"a\"\"b\"\n"
    assert printed("list", [], values[:5]) == "X'FF'|X'00'|X'5827464627'|text|\n"


@pytest.mark.parametrize("mode", ["list", "csv", "json"])
def test_blocks_of_lines_leave_no_trace(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """A block may end at any row, also at an empty one."""
    values = [("a" * length,) for length in (0, 5, 0, 0, 1, 30, 0)]
    whole = printed(mode, ["x"], *values)
    monkeypatch.setattr(terminal, "BLOCK_CHARACTERS", 2)
    assert printed(mode, ["x"], *values) == whole
    assert whole.count("\n") == len(values) + (mode == "csv")


def test_json_is_strict_and_has_every_column() -> None:
    """A repeated name gets a number that no other column has, and infinity is a number."""
    values = (1, float("inf"), -float("inf"), b"\xff", "\r\0")
    line = printed("json", ["id", "id", "id:1", "id", "é"], values)
    found = json.loads(line, parse_constant=pytest.fail)
    assert found == {"id": 1, "id:2": values[1], "id:1": values[2], "id:3": "ff", "é": "\r\0"}


def test_a_spreadsheet_finds_no_formula(shell: Shell) -> None:
    """Names and texts that begin like one get an apostrophe; numbers stay numbers."""
    query = (
        """SELECT '=1+1' AS "@a", ' +1' b, char(9) || 'x' c, '''q' d, -1 e, '-1' f, CAST('=2' AS BLOB) g, 'a;=1' h"""
    )
    assert shell.output("--spreadsheet", query) == (
        """\ufeff"'@a","b","c","d","e","f","g","h"\n"'=1+1","' +1","'\tx","''q",-1,"'-1","'=2","a;=1"\n"""
    )
    assert shell.output("--csv", "SELECT '=1+1' AS a") == "a\n=1+1\n"


def test_a_table_shows_text_as_it_is(shell: Shell) -> None:
    """It knows no emoji codes and no markup, in names as in values."""
    screen = on_terminal("sql", "--cluster", shell.address, """SELECT '00:ab:cd [red]x[/]' AS ":ab: [b]", x'ff'""")
    assert all(text in screen for text in ("00:ab:cd [red]x[/]", ":ab: [b]", "X'FF'")), screen


@pytest.mark.parametrize("mode", rows.MODES)
def test_a_terminal_gets_no_control_characters(mode: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """They are escaped, and none is left out."""
    monkeypatch.setenv("TERM", "dumb")
    text = printed(mode, ["\x1b"], ("\x1b[2J\r\x9b\x07",), screen=Screen())
    assert text.replace("\n", "").isprintable()
    assert r"\x1b[2J\r\x9b\x07" in text or r"\u001b[2J\r\u009b\u0007" in text


def test_a_table_cuts_nothing_off(monkeypatch: pytest.MonkeyPatch) -> None:
    """Long values are folded, however many columns there are, and a long result is several tables."""
    monkeypatch.setenv("COLUMNS", "40")
    monkeypatch.setattr(rows, "TABLE_ROWS", 2)
    text = printed("table", ["name"] * 30, *[("x" * 50,) * 29 + ("z",)] * 3, screen=Screen())
    assert (text.count("x"), text.count("z"), text.count("┏")) == (3 * 29 * 50, 3, 2)


def test_an_encoding_that_lacks_a_character_is_an_error() -> None:
    """The error names the remedy."""
    with pytest.raises(ConfigError, match="PYTHONIOENCODING"):
        printed("list", ["x"], ("é",), screen=io.TextIOWrapper(io.BytesIO(), "ascii"))


@pytest.mark.parametrize("encoding", ["utf-8", "latin-1"])
@pytest.mark.parametrize("width", [37, 60, 200])
def test_a_table_looks_as_if_rich_had_drawn_each_row(encoding: str, width: int) -> None:
    """That holds for wide characters, several lines and folded cells, and for a frame in ASCII."""
    rng = random.Random(width)
    pieces = ["x", "word ", " ", "\n", "|", "│", "漢字", "e\u0301", "👍", "y" * 30]
    console = Console(file=io.TextIOWrapper(io.BytesIO(), encoding), width=width, force_terminal=True, soft_wrap=True)
    for count in [0, *[3] * 8]:
        columns = range(rng.randint(1, 4))
        headings, *cells = (
            ["".join(rng.choices(pieces, k=rng.choice([0, 1, 2, 12]))) for _ in columns] for _ in range(1 + count)
        )
        table = Table(*(Column(heading, overflow="fold") for heading in headings))
        for row in cells:
            table.add_row(*row)
        with console.capture() as expected:
            console.print(table)
        assert format_table(console, headings, cells) == expected.get()
