"""Runs a command in this process as if it printed to a terminal."""

import contextlib
import io

from octopii.cli.app import app


class Screen(io.TextIOWrapper):
    """A stream that claims to be a terminal, and keeps what it gets."""

    def __init__(self) -> None:
        super().__init__(io.BytesIO(), "utf-8", newline="", write_through=True)

    def isatty(self) -> bool:
        """Return True."""
        return True

    @property
    def text(self) -> str:
        """What was written."""
        return self.buffer.getvalue().decode()


def on_terminal(*arguments: object) -> str:
    """Return what a command prints on standard output and standard error."""
    screen = Screen()
    with contextlib.redirect_stdout(screen), contextlib.redirect_stderr(screen):
        app([str(word) for word in arguments], standalone_mode=False)
    return screen.text
