"""Reports the statements that take long, without their values. The time never decides a result."""

from contextlib import suppress

from octopii.base.log_text import one_line
from octopii.environment import SLOW_STATEMENTS
from octopii.sql.messages import Statement
from octopii.sql.redaction import describe_statement

SLOW_SECONDS = 1.0
"""A statement that takes longer is reported."""

MAX_REPORTED_CHARACTERS = 1000
"""Characters at the beginning of its text that a report has."""


class SlowStatements:
    """Those of one `Database`. A statement that the engine runs twice gets one report, with the time of both runs."""

    def __init__(self) -> None:
        self.discarded: tuple[str, float] | None = None
        """The text and the seconds of a slow run whose outcome was discarded, until the statement has run again."""

    def on_end(self, statement: Statement, seconds: float, *, runs_again: bool) -> None:
        """A run has ended, in whatever way. Call this if it was slow, or if there is a `discarded` one."""
        if self.discarded is not None and self.discarded[0] == statement.sql:
            seconds += self.discarded[1]
            self.discarded = None
        if seconds <= SLOW_SECONDS or SLOW_STATEMENTS.report is None:
            return
        if runs_again:
            self.discarded = (statement.sql, seconds)
            return
        # Near the end of the stack, a command must not fail only on the members where it was slow.
        with suppress(RecursionError):
            _, text = describe_statement(statement.text)
            if len(text) > MAX_REPORTED_CHARACTERS:
                text = f"{text[:MAX_REPORTED_CHARACTERS]} ..."
            SLOW_STATEMENTS.report(one_line(text) or "...", seconds)
