"""A class whose behaviour depends on its host. Each of its answers shows all earlier commands that did."""

import os
from typing import NamedTuple

from octopii import TypedStateMachine, command, query

RATE = os.environ.get("LEDGER_RATE", "0")


class Line(NamedTuple):
    """The effect of one command. `rates` has a digit for each priced line up to this one."""

    position: int
    entry: int
    name: str
    rates: str


class Ledger(TypedStateMachine, transactional=False):
    """Only a priced line depends on the host, so a changed node can go unnoticed for long."""

    lines: list[Line]

    def rate(self) -> str:
        return RATE

    @command
    def add(self, name: str, is_priced: bool, is_silent: bool = False) -> Line | None:
        rates = self.lines[-1].rates if self.lines else ""
        if is_priced:
            rates += self.rate()
        line = Line(len(self.lines), self.clock.index, name, rates)
        self.lines.append(line)
        return None if is_silent else line

    @query
    def last(self) -> Line | None:
        return self.lines[-1] if self.lines else None

    @query
    def listed(self) -> list[Line]:
        return list(self.lines)


def first_repriced(shown: Line, lines: list[Line]) -> Line | None:
    """Return the first line with a different rate than a caller was shown. Fails if more than rates has changed."""
    assert shown.position < len(lines), f"{shown} is lost"
    kept = lines[shown.position]
    assert kept._replace(rates=shown.rates) == shown, f"{shown} has become {kept}"
    if kept == shown:
        return None
    return next(line for line in lines if not shown.rates.startswith(line.rates))
