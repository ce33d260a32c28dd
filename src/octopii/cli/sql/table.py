"""Lays out a table as rich does, which takes half a millisecond for each row.

So rich draws only the frame: the headings, and one row that is as wide as the widest cells. The real rows replace it.
"""

from itertools import zip_longest
from typing import Final

from rich.cells import cell_len
from rich.console import Console
from rich.table import Table
from rich.text import Text

_FILLER: Final = "x"


def format_table(console: Console, headings: list[str], rows: list[list[str]]) -> str:
    """Return the lines of a table. Its texts have no control characters but newlines."""
    table = Table()
    for heading in headings:
        table.add_column(heading, overflow="fold")
    columns = list(zip(*rows, strict=True))
    if rows:
        table.add_row(*(_FILLER * min(max(map(_width, column)), console.width) for column in columns))
    with console.capture() as capture:
        console.print(table)
    if not rows:
        return capture.get()

    *head, bottom = capture.get().splitlines()
    border = head[-1][0]
    widths = [len(cell) - 2 for cell in head[-1].split(border)[1:-1]]  # a space is on either side
    while set(head[-1]) <= {border, _FILLER, " "}:
        head.pop()

    fitted = [[_fit(console, cell, width) for cell in column] for column, width in zip(columns, widths, strict=True)]
    between = f" {border} "
    lines = head
    for row in zip(*fitted, strict=True):
        if "\n" in (line := between.join(row)):
            for pieces in zip_longest(*(cell.split("\n") for cell in row)):
                padded = (piece or " " * width for piece, width in zip(pieces, widths, strict=True))
                lines.append(f"{border} {between.join(padded)} {border}")
        else:
            lines.append(f"{border} {line} {border}")
    return "\n".join([*lines, bottom, ""])


def _width(cell: str) -> int:
    """Return the columns of a terminal that the longest line takes."""
    if "\n" in cell:
        return max(map(cell_len, cell.split("\n")))
    return len(cell) if cell.isascii() else cell_len(cell)


def _fit(console: Console, cell: str, width: int) -> str:
    """Return a cell in lines of just this width."""
    if "\n" not in cell and (spare := width - _width(cell)) >= 0:
        return cell + " " * spare
    return "\n".join(line.plain for line in Text(cell).wrap(console, width, justify="left", overflow="fold"))
