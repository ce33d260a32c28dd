"""The warning about commands that fail in a replay."""

from octopii import CommandError, StateMachine
from octopii.backup.failed_commands import MAX_TEXT_CHARACTERS, FailedCommands
from octopii.raft import Entry, EntryKind
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import ApplyWork
from octopii.wire.entries import CommandBatch, EntryPayload, OpenSession, ReplicatedTime, encode_entry


class Failing(StateMachine):
    def apply(self, command):
        if command == b"rejected":
            raise CommandError("sold out")
        raise ValueError(command.decode())

    def snapshot(self):
        return b""

    def restore(self, data):
        pass


def apply_item(applier, index, item):
    entry = Entry(1, index, EntryKind.NORMAL, encode_entry(EntryPayload(ReplicatedTime(), [item])))
    return applier.run(ApplyWork([entry], {}))


def replayed(*entries):
    """Return the failures of these pairs of an index and a command."""
    machine = Failing()
    failed = FailedCommands(machine)
    for index, command in entries:
        applier = Applier(machine, timer=float, on_failure=failed.on_failure)
        (opened,) = apply_item(applier, 1, OpenSession(nonce=b"n", ttl_ns=10**9, max_sessions=1)).opened
        batch = CommandBatch(session=opened.session, base_sequence=0, acked=0, commands=[command])
        assert apply_item(applier, index, batch).commands == 1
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
