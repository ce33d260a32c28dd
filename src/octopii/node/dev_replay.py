"""Keeps the node of `octopii dev` from losing data to a mistake in an edit.

That node accepts a replay with new code without asking, and then takes a snapshot. The effect of a command that fails
in this replay would be gone for good. So the node notes which commands succeed, and halts if one of them fails later.
A state machine on bytes, such as SQL, may report a failure in its result. Its results therefore have to stay the same.
"""

import re
import traceback
from pathlib import Path

import xxhash

from octopii.errors import CommandError
from octopii.program import call_name, is_failed_check, is_local_error
from octopii.replica.disk.data_directory import DataDirectory
from octopii.state_machine import StateMachine
from octopii.typed import typed_methods

FILE_NAME = "succeeded"
"""A line for each command: its entry, its position there, and the hash of its result, which is 0 for a typed command.
Each start drops the commands that a snapshot includes."""


class ReplayFailed(BaseException):
    """Halts the node, because it is no `Exception`."""

    def __init__(self, cause: str, way_out: str) -> None:
        super().__init__(
            f"{cause}. No snapshot has its effect yet, so it has to work as before until the node serves again "
            f"({way_out} and save the code again)"
        )


class DevReplay:
    """Stands between the applier and the `apply` of a state machine; see the module's docstring."""

    def __init__(self, state_machine: StateMachine, directory: DataDirectory) -> None:
        self._state_machine, self._methods = state_machine, typed_methods(state_machine)
        self._path = Path(directory.config.effective_data_dir, FILE_NAME)
        self._replays_until = directory.store.last_index()
        snapshot = directory.snapshots.newest
        replayed = range(0 if snapshot is None else snapshot.index + 1, self._replays_until + 1)
        lines = re.findall(rb"(\d+) (\d+) (\d+)", self._path.read_bytes() if self._path.exists() else b"")
        self._succeeded = {
            (int(index), int(position)): int(digest) for index, position, digest in lines if int(index) in replayed
        }
        self._path.write_text("".join(_line(*each) for each in self._succeeded.items()), "ascii")
        self._unwritten: list[str] = []

    def apply(self, command: bytes) -> bytes:
        """Apply a command, and note its first success."""
        clock, name = self._state_machine.clock, call_name(command)
        place = (clock.index, clock.octopii_environment.position)
        before = self._succeeded.get(place)
        what = "a command" if name is None else f"the command {name!a}"
        is_replay = clock.index <= self._replays_until
        if not is_replay:
            self._write()  # only now, because a replay that halts may have run code with a mistake
        try:
            result = self._state_machine.apply(command)
        except (Exception, SystemExit) as error:
            if before is not None and (isinstance(error, CommandError) or not is_local_error(error)):
                cause = f"{what} had succeeded, but fails with the current code: {_describe(error)}"
                way_out = f"to give up what it did, delete the line {_line(place, before).strip()!r} from {self._path}"
                raise ReplayFailed(cause, way_out) from error
            if is_replay and isinstance(error, CommandError) and is_failed_check(error):
                raise CommandError(str(error)) from error  # without other members, a removed command need not halt it
            raise
        digest = 0 if name in self._methods or not isinstance(result, bytes) else xxhash.xxh3_64_intdigest(result)
        if before is None:
            self._unwritten.append(_line(place, digest))
        elif before != digest:
            way_out = f"to accept whatever the new code makes of it and of all other calls, delete {self._path}"
            raise ReplayFailed(f"{what} has another result with the current code", way_out)
        if not is_replay:
            self._write()
        return result

    def _write(self) -> None:
        if self._unwritten:
            with self._path.open("a", encoding="ascii") as file:
                file.writelines(self._unwritten)
            self._unwritten.clear()


def _line(place: tuple[int, int], digest: int) -> str:
    return f"{place[0]} {place[1]} {digest}\n"


def _describe(error: BaseException) -> str:
    text = f"{type(error).__name__}: {error}"
    if isinstance(error, CommandError):
        return text
    origin = traceback.extract_tb(error.__traceback__)[-1]
    return f"{text} ({origin.filename}:{origin.lineno})"
