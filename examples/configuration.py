"""Replicated settings with optimistic locking, written as a typed state machine.

    python configuration.py

Two operators edit the same setting. Each edit names the revision that the operator has read. If the setting has changed
since, the call raises `Conflict`, a Python exception that carries the current revision. A watcher on another node
prints all changes.
"""

import asyncio
import contextlib
import tempfile

from octopii import CommandError, Config, OctopiiNode, Replicated, command, query

addresses = ["127.0.0.1:5091", "127.0.0.1:5092", "127.0.0.1:5093"]


class Conflict(CommandError):
    """The setting has changed since it was read; `revision` is its current revision."""

    def __init__(self, revision: int) -> None:
        super().__init__(f"changed at revision {revision}")
        self.revision = revision


class Settings(Replicated):
    """Values by name, each with the revision of its last change."""

    errors = (Conflict,)

    revision: int = 0
    values: dict[str, tuple[str, int]]

    @command
    def put(self, name: str, value: str, *, seen: int) -> int:
        """Set a value if its revision is still `seen` (0 for a new name), and return the new revision."""
        changed_at = self.values.get(name, ("", 0))[1]
        if changed_at != seen:
            raise Conflict(changed_at)
        self.revision += 1
        self.values[name] = (value, self.revision)
        return self.revision

    @query
    def get(self, name: str) -> tuple[str, int]:
        """Return a value and its revision, or an empty string and 0 for an unknown name."""
        return self.values.get(name, ("", 0))

    @query
    def changes(self, since: int) -> list[tuple[int, str, str]]:
        """Return the settings that changed after a revision, oldest first, as (revision, name, current value)."""
        return sorted((at, name, value) for name, (value, at) in self.values.items() if at > since)


async def watch(node: OctopiiNode, seen: int, *, until: int) -> int:
    """Print the changes after revision `seen`, up to revision `until`, and return the last revision printed."""
    while seen < until:
        # A stale read is enough here. It reads the node's own state and does not contact the leader.
        for revision, name, value in await node.call(Settings.changes.options(consistency="stale"), seen):
            print(f"revision {revision}: {name} = {value}")
            seen = revision
        await asyncio.sleep(0.02)
    return seen


async def main() -> None:
    """Run three nodes: the operators use two of them, the watcher the third."""
    async with contextlib.AsyncExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())  # use a permanent directory in production
        nodes = [
            OctopiiNode(
                Config(
                    members=addresses,
                    bind_addr=address,
                    data_dir=f"{directory}/node-{number}",
                ),
                Settings(),
            )
            for number, address in enumerate(addresses, start=1)
        ]
        for node in nodes:
            await stack.enter_async_context(node)
        first, second, third = nodes

        revision = await first.call(Settings.put, "log_level", "info", seen=0)
        watched = await watch(third, 0, until=revision)
        await second.call(Settings.put, "log_level", "debug", seen=revision)
        watched = await watch(third, watched, until=revision + 1)
        try:
            await first.call(Settings.put, "log_level", "error", seen=revision)
        except Conflict as conflict:
            print(f"conflict: {conflict}")
            value, seen = await first.call(Settings.get, "log_level")
            print(f"the value is {value}, at revision {seen}")
            await first.call(Settings.put, "log_level", "error", seen=conflict.revision)
        await watch(third, watched, until=revision + 2)


if __name__ == "__main__":
    asyncio.run(main())
