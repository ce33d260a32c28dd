"""The warning about commands that fail in a replay."""

import pytest

from octopii import CommandError, StateMachine
from octopii.backup.failed_commands import MAX_TEXT_CHARACTERS, FailedCommands
from octopii.state_machine import ClockDriver


class Failing(StateMachine):
    def apply(self, command):
        if command == b"rejected":
            raise CommandError("sold out")
        raise ValueError(command.decode())

    def snapshot(self):
        return b""

    def restore(self, data):
        pass


def replayed(*entries):
    """Return the failures of these pairs of an index and a command."""
    machine = Failing()
    driver = ClockDriver(machine)
    failed = FailedCommands(machine)
    for index, command in entries:
        driver.enter_entry(index, 1, 0.0, 0.0)
        with pytest.raises((CommandError, ValueError)):
            failed.apply(command)
    return failed


def test_warning_counts_only_the_failures_after_the_last_receipt():
    """It names the first of these."""
    warning = replayed((3, b"a"), (4, b"b"), (5, b"c")).describe_after(3)
    assert warning.startswith("2 replayed commands")
    assert "first in entry 4: apply() raised ValueError: b;" in warning


def test_rejection_causes_no_warning():
    """The state machine has raised it on purpose."""
    assert replayed((3, b"rejected")).describe_after(0) == ""


def test_command_that_is_replayed_twice_counts_once():
    """A replay that cannot follow a deploy begins again."""
    assert replayed((3, b"a"), (3, b"a")).describe_after(0).startswith("1 replayed command ")


def test_text_of_an_exception_stays_short_and_on_one_line():
    """It may quote the caller's input."""
    warning = replayed((3, b"\n\x1b" + b"x" * 10_000)).describe_after(0)
    assert f"\\n\\x1b{'x' * (MAX_TEXT_CHARACTERS - 2)};" in warning
