"""Finds the entries and commands with which members began to write different values.

The entries are those between the last comparison that agreed and the first that did not. Their commands are read from
the log once there is a difference, so applying a command costs nothing. The leader writes what it has found into the
next comparison, where it outlasts restarts and the trimming of the log.
"""

import msgspec

from octopii.program import peek_name
from octopii.raft import EntryKind
from octopii.replica.core.local_node import LocalNode
from octopii.wire.entries import MAX_SUSPECT_COMMANDS, USER_BATCHES, CommandBatch, Compact, SuspectEntries, decode_entry

NO_MAJORITY = 0
"""Stands for a member where no majority agrees."""

MAX_READ_BYTES = 64 << 10
"""Bytes of entries that are read in one tick. It takes a few milliseconds."""


class Suspects:
    """The suspect entries of each member that differs."""

    def __init__(self, node: LocalNode) -> None:
        self._node = node
        self._agreed: dict[int, int] = {}  # by member, the newest comparison in which it agreed
        self._found: dict[int, SuspectEntries] = {}
        self.unread: dict[int, int] = {}
        """By member, the next entry whose commands have to be read."""
        self.logged: dict[int, SuspectEntries] = {}
        """What the newest applied comparison contains."""

    @property
    def current(self) -> dict[int, SuspectEntries]:
        """What is known about the members that have not agreed since. What the log says has precedence."""
        members = self._node.directory.membership.members.by_id
        return {
            member: entries
            for known in (self._found, self.logged)
            for member, entries in known.items()
            if (member in members or member == NO_MAJORITY) and self._agreed.get(member, 0) < entries.last
        }

    def on_agreed(self, member: int, index: int) -> None:
        """A member has agreed with a majority."""
        self._agreed[member] = max(index, self._agreed.get(member, 0))

    def agreed_index(self, member: int) -> int:
        """The newest comparison in which this process has seen a member agree; 0 if there is none."""
        return self._agreed.get(member, 0)

    def describe(self, member: int, index: int, *, baseline: int) -> str:
        """Say where a difference began that shows at entry `index`, in digests that cover all after `baseline`."""
        if self._agreed.get(member, 0) >= index:  # it has applied these entries again, and differently
            del self._agreed[member]
        if member not in self.current:
            first = max(baseline, self._agreed.get(member, 0)) + 1
            self._found[member], self.unread[member] = SuspectEntries(first, index), first
            self._read(member)
        entries = self.current.get(member) or self._found[member]
        began = f"it began in entries {entries.first} to {entries.last}"
        if not entries.commands:  # SQL and commands on bytes have no names, and no status may show their data
            return f"{began} (to list their commands, run: octopii history DATA_DIR)"
        others = " and possibly others" if entries.has_more or member in self.unread else ""
        return f"{began} (commands: {', '.join(entries.commands)}{others})"

    def tick(self) -> None:
        """Read some more entries."""
        for member in list(self.unread):
            self._read(member)

    def _read(self, member: int) -> None:
        store, found = self._node.directory.store, self._found[member]
        start = max(self.unread[member], store.first_index())
        has_more = found.has_more or start > self.unread[member]
        end = min(found.last, self._node.raft.committed, store.last_index()) + 1
        names = set(found.commands)
        for entry in store.entries(start, end, MAX_READ_BYTES) if start < end else ():
            start = entry.index + 1
            for item in decode_entry(entry.data).items if entry.kind == EntryKind.NORMAL and entry.data else ():
                if isinstance(item, CommandBatch) and type(item) in USER_BATCHES:
                    names.update(filter(None, map(peek_name, item.commands)))
                elif type(item) is Compact:
                    names.add("compact")
        self._found[member] = msgspec.structs.replace(
            found, commands=sorted(names)[:MAX_SUSPECT_COMMANDS], has_more=has_more or len(names) > MAX_SUSPECT_COMMANDS
        )
        self.unread[member] = start
        if start > found.last:
            del self.unread[member]
