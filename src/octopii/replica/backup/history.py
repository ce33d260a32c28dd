"""Reads the history in the data directory of a stopped node: its commands, and the state as of an earlier entry.

An earlier state is the result of a replay from the last snapshot before it. Code that has changed since may lead to
another state, so `check_replay` goes on to the next snapshot and compares.
"""

import contextlib
from collections import deque
from collections.abc import Callable, Iterator
from itertools import chain

import msgspec
import xxhash

from octopii.errors import ConfigError, CorruptLogError
from octopii.program import Program
from octopii.raft import Entry
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import SnapshotManifest
from octopii.replica.backup import export
from octopii.replica.disk.checkpoint import decode_checkpoint
from octopii.replica.disk.compatibility import check_compatible
from octopii.replica.disk.data_directory import TOPIC_PREFIX, code_in_name, derived_name
from octopii.replica.disk.snapshots import decode_manifest
from octopii.state_machine import StateMachine
from octopii.store.built_in import BuiltInState
from octopii.walrus.filesystem import FileSystem
from octopii.walrus.inspect import ReadOnlyLog
from octopii.walrus.salvage import read_intact

_REMEDY = "use the code that applied the entries, or pass --accept-replay"


class LoggedCommand(msgspec.Struct, frozen=True):
    """A command in the entry at `index`, for the user's state machine or the store. `time` is UTC in nanoseconds."""

    index: int
    time: int
    command: bytes
    for_store: bool


class History:
    """The entries that a stopped node has retained, and the snapshots that a replay can start from."""

    def __init__(self, log: ReadOnlyLog, directory: str, *, vfs: FileSystem) -> None:
        self._log, self._directory, self._vfs = log, directory, vfs
        self._identity = export.member_identity(log, directory)
        self._starts = self._find_starts()  # oldest first; None is the empty state

    def _find_starts(self) -> list[SnapshotManifest | None]:
        topics = {topic.name: topic for topic in self._log.topics()}
        entries, newest = topics.get(f"{TOPIC_PREFIX}/log"), export.newest_manifest(self._log)
        if newest is None or entries is None:
            return [newest]
        if entries.next_offset <= newest.index or export.is_replaced(self._log, entries, newest):
            return [newest]
        parts = read_intact(self._log, topics[f"{TOPIC_PREFIX}/snapshots"])
        manifests = (decode_manifest(each.data) for part in parts if not isinstance(part, range) for each in part)
        earlier = {
            each.index: each
            for each in manifests
            if entries.first_offset - 1 <= each.index < newest.index and self._vfs.exists(self._path(each))
        }
        return [*[None] * (entries.first_offset <= 1), *earlier.values(), newest]

    def _path(self, manifest: SnapshotManifest) -> str:
        return f"{self._directory}/{manifest.file_name}"

    @property
    def first_index(self) -> int:
        """The index of the oldest state; 0 if the log begins at entry 1."""
        return _index(self._starts[0])

    def commands(self) -> Iterator[LoggedCommand]:
        """Yield the commands after `first_index`, without retries. No code of the user runs."""
        found: list[tuple[bytes, bool]] = []
        applier = _create_listing_applier(found)
        for index in self._replay(applier, self._starts[0], None):
            yield from (LoggedCommand(index, applier.state.time.utc, *each) for each in found)
            found.clear()

    def load(self, applier: Applier, until: int) -> None:
        """Give a new applier the state as of an entry. Raises `ConfigError` if the node does not have that."""
        deque(self._replay(applier, self._start_for(until), until), maxlen=0)

    def _start_for(self, until: int | None) -> SnapshotManifest | None:
        if until is not None and until < (first := max(1, self.first_index)):
            text = f"{self._directory} goes back to entry {first}; try another node, or use an older backup"
            raise ConfigError(text, field="until")
        return [each for each in self._starts if until is None or _index(each) <= until][-1]

    def _entries_after(self, start: SnapshotManifest | None) -> Iterator[Entry | int]:
        """Yield the entries; of a corrupt one, the index."""
        for part in export.entries_after(self._log, start):
            yield from part

    def _replay(self, applier: Applier, start: SnapshotManifest | None, until: int | None) -> Iterator[int]:
        """Apply the entries from a snapshot up to `until`, or all, and yield the index of each."""
        if start is not None:
            export.restore_file(applier, start, self._path(start), self._vfs)
        export.leave_out_cancelled(applier, self._log, start)
        for entry in self._entries_after(start):
            if applier.state.index == until:
                return
            if isinstance(entry, int):
                text = f"entry {entry} in {self._directory} is corrupt; use another node"
                raise CorruptLogError(text, path=self._directory)
            export.apply_entries(applier, [entry])
            yield entry.index
        if until is not None and applier.state.index < until:
            raise ConfigError(f"the log in {self._directory} ends at entry {applier.state.index}", field="until")

    # --- changed code -------------------------------------------------------------------------------------------------

    def check_class(self, program: Program) -> None:
        """Raise `ConfigError` if the directory belongs to another state machine."""
        check_compatible(program, self._identity, directory=self._directory, log=())

    def check_replay(self, program: Program, create_applier: Callable[[], Applier], until: int | None) -> str:
        """Raise `ConfigError` if this program may not lead to the state that the node had at `until`.

        None stands for the end of the log. Returns a warning if the code is not known to be the same.
        """
        start, code = self._start_for(until), program.code
        programs = self._programs_with_commands(start, until)
        if not programs:
            return ""
        if others := sorted(each for each in programs if code_in_name(each) not in ("", code)):
            text = f"the log has commands of program {others[0]} after entry {_index(start)}, but this is code {code}"
            raise ConfigError(f"{text}, which may lead to another state; {_REMEDY}", field="state_machine")
        entries = f"the entries after {_index(start)}"
        later = next((each for each in self._starts if each is not None and each.index > _index(start)), None)
        checkpoint = export.last_record(self._log, "checkpoint", decode_checkpoint)
        applied_by = later.code if later is not None else checkpoint.code if checkpoint is not None else None
        is_named = all(map(code_in_name, programs))  # the log then knows best: a standby stores what others applied
        if later is not None and not (is_named and self._programs_with_commands(start, later.index) != programs):
            replayed, saved = create_applier(), create_applier()
            deque(self._replay(replayed, start, later.index), maxlen=0)
            export.restore_file(saved, later, self._path(later), self._vfs)
            if _fingerprint(replayed) != _fingerprint(saved):
                text = f"this code does not lead to the state and results that the node had at entry {later.index}"
                raise ConfigError(f"{text}; {_REMEDY}", field="state_machine")
        if is_named:
            others = sorted(programs - {own := derived_name(program)})
            text = f"program {', '.join(others)} has applied {entries}, but this is {own}"
            return f"{text}, which may lead to another state" if others else ""
        if later is None and checkpoint is not None:  # its code has applied only the commands of its own program
            others = sorted(each for each in programs - {"", checkpoint.program} if not code_in_name(each))
            if others and checkpoint.program and code == applied_by:
                text = f"the log has commands of program {others[0]}, but this is the code of {checkpoint.program}"
                raise ConfigError(f"{text}, which may lead to another state; {_REMEDY}", field="state_machine")
            applied_by = None if set(others) == programs else applied_by
        if not (code and applied_by):
            return f"it is not known whether this code has applied {entries}; other code may have led to another state"
        if code == applied_by:
            return ""
        text = f"code {applied_by} has applied {entries}, but this is code {code}"
        if later is None:
            raise ConfigError(f"{text}, which may lead to another state; {_REMEDY}", field="state_machine")
        return f"{text}; both lead to the same state at entry {later.index}, but may differ before it"

    def _programs_with_commands(self, start: SnapshotManifest | None, until: int | None) -> set[str]:
        """Return the programs whose commands a replay passes to the user's state machine; "" for an unnamed one."""
        applier, programs = _create_listing_applier([]), set[str]()
        with contextlib.suppress(CorruptLogError):  # the replay itself reports it
            for index in self._replay(applier, start, None):
                if until is not None and index > until:
                    break
                if applier.last_command_index == index:
                    programs.add(applier.state.gate.standing.active.name)
        return programs


def _index(start: SnapshotManifest | None) -> int:
    return start.index if start is not None else 0


def _fingerprint(applier: Applier) -> int:
    """Hash results, store and state. A `digest` is preferred: equal states may have snapshots that differ."""
    view, digest = export.capture(applier), xxhash.xxh3_64(seed=applier.state.results_digest)
    own = applier.state_machine.digest()
    for chunk in chain(view.source if own is None else [own], view.store):
        digest.update(chunk)
    return digest.intdigest()


class _AnyStateMachine(StateMachine):
    """Stands in for the user's class: it accepts every snapshot, command and version."""

    command_version = 1 << 32

    def apply(self, command: bytes) -> bytes:
        return b""

    def compact(self) -> None:
        pass

    def snapshot(self) -> bytes:
        return b""

    def restore(self, data: memoryview) -> None:
        pass

    def migrate(self, version: int, data: memoryview) -> bytes:
        return b""


def _create_listing_applier(found: list[tuple[bytes, bool]]) -> Applier:
    """Return an applier that adds each new command to `found`, with whether it is for the store."""

    class ListingState(BuiltInState):
        def apply(self, command: bytes, minimum_ttl: float = 0.0) -> bytes:
            found.append((command, True))
            return super().apply(command, minimum_ttl)

    def apply(command: bytes) -> bytes:
        found.append((command, False))
        return b""

    applier = Applier(_AnyStateMachine(), timer=float, apply=apply, create_built_in=ListingState)
    applier.state.program.transactional.set_activated = lambda names: ""  # type: ignore[method-assign]  # it lacks no class
    return applier
