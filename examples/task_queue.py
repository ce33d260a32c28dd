"""A task queue as a plain `StateMachine`, with its own commands and snapshots, on three nodes.

    python task_queue.py

Workers claim tasks and complete them. The leader stops in between, and no task is lost or claimed twice.
"""

import asyncio
import contextlib
import json
import tempfile

from octopii import Client, CommandError, Config, OctopiiNode, StateMachine

addresses = ["127.0.0.1:5131", "127.0.0.1:5132", "127.0.0.1:5133"]


class TaskQueue(StateMachine):
    """SUBMIT <text> -> <id>; CLAIM <worker> -> <id>: <text>; COMPLETE <worker> <id> -> OK."""

    def __init__(self) -> None:
        self.last_id = 0  # not `clock.index`, which commands that arrive together share
        self.waiting: dict[str, str] = {}  # the text by id, oldest first
        self.claimed: dict[str, str] = {}  # the worker by id

    def apply(self, command: bytes) -> bytes:
        """Run one command. Nothing is undone after an exception, so each command checks before it changes."""
        match command.decode(errors="replace").split(" "):
            case ["SUBMIT", *words] if words:
                self.last_id += 1
                self.waiting[str(self.last_id)] = " ".join(words)
                return b"%d" % self.last_id
            case ["CLAIM", worker]:
                if not self.waiting:
                    raise CommandError("no task is waiting")
                task = next(iter(self.waiting))
                self.claimed[task] = worker
                return f"{task}: {self.waiting.pop(task)}".encode()
            case ["COMPLETE", worker, task]:
                if self.claimed.get(task) != worker:
                    raise CommandError(f"{worker} has not claimed task {task}")
                del self.claimed[task]
                return b"OK"
        raise CommandError("expected SUBMIT <text>, CLAIM <worker> or COMPLETE <worker> <id>")

    def query(self, command: bytes) -> bytes:
        """Return the ids of the open tasks."""
        return f"waiting: [{', '.join(self.waiting)}], claimed: [{', '.join(self.claimed)}]".encode()

    def snapshot(self) -> bytes:
        """Return the whole state."""
        return json.dumps([self.last_id, self.waiting, self.claimed]).encode()

    def restore(self, data: memoryview) -> None:
        """Replace the whole state."""
        self.last_id, self.waiting, self.claimed = json.loads(bytes(data))


async def main() -> None:
    """Run three nodes in one process; in production each has its own."""
    async with contextlib.AsyncExitStack() as stack:
        directory = stack.enter_context(tempfile.TemporaryDirectory())  # use a permanent directory in production
        nodes = [
            OctopiiNode(Config(members=addresses, bind_addr=address, data_dir=f"{directory}/{number}"), TaskQueue())
            for number, address in enumerate(addresses, start=1)
        ]
        for node in nodes:
            await stack.enter_async_context(node)
        client = await stack.enter_async_context(Client(addresses))

        async def propose(command: str) -> str:
            return (await client.propose(command)).decode()

        ids = [await propose(f"SUBMIT resize {name}.png") for name in "abc"]
        print("submitted the tasks", ", ".join(ids))
        print("ann has claimed task", await propose("CLAIM ann"))

        await next(node for node in nodes if node.is_leader).shutdown()
        print("stopped the leader")

        print("bob has claimed task", await propose("CLAIM bob"))
        try:
            await propose("COMPLETE bob 1")
        except CommandError as error:
            print("rejected:", error)
        await propose("COMPLETE ann 1")
        print("ann has completed task 1")
        print((await client.query(b"")).decode())


if __name__ == "__main__":
    asyncio.run(main())
