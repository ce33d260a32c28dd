"""Delays that a test turns on in another process, which reports each wait back. Both sides use files."""

import contextlib
import time
from collections.abc import Iterator
from pathlib import Path

POLL_SECONDS = 0.05
"""A wait ends this soon after its delay was turned off."""


class NoEffect(AssertionError):
    """An injected fault has not reached its target, so the run says nothing about it."""


class Delay:
    """The delay of one kind of work in one process."""

    def __init__(self, directory: Path, pid: int, kind: str) -> None:
        self._kind = kind
        self._seconds = directory / f"{pid}.{kind}"  # a link, which appears together with its content
        self._proof = directory / f"{pid}.{kind}.waited"

    @property
    def is_on(self) -> bool:
        """Whether work has to wait."""
        return self._seconds.is_symlink()

    @contextlib.contextmanager
    def on(self, seconds: float) -> Iterator[None]:
        """Delay each piece of work during the block. Raises `NoEffect` if none has waited."""
        self._proof.unlink(missing_ok=True)
        self._seconds.symlink_to(str(seconds))
        try:
            yield
        finally:
            self._seconds.unlink()
        if not self._proof.exists():
            raise NoEffect(f"no {self._kind} has waited")

    def wait(self) -> None:
        """Wait until the delay has passed, or is turned off."""
        try:
            end = time.monotonic() + float(self._seconds.readlink().name)
        except FileNotFoundError:
            return
        self._proof.touch()
        while self.is_on and (left := end - time.monotonic()) > 0:
            time.sleep(min(left, POLL_SECONDS))
