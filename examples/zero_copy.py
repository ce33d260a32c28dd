"""Restore snapshots without copying: a NumPy array, and documents encoded by msgspec.

    python zero_copy.py        # requires NumPy

`restore` receives the snapshot file as a read-only memory mapping, which remains valid while any object refers to it.
The array below reads from the file until a command changes it. Each document is a view into the file until a command
replaces it. So a node with gigabytes of state starts quickly, and reads data from disk only when it is needed.
"""

import asyncio
from collections.abc import Callable

import msgspec
import numpy as np

from octopii import CommandError, Config, OctopiiNode, StateMachine
from octopii.machines import CompositeStateMachine

cells = 1_000_000


class Grid(StateMachine):
    """ADD <cell> <number> -> the cell's new value. As a query: SUM -> the sum of all cells.

    The cells are integers because a sum of floats depends on the order of addition, which NumPy chooses by processor.
    """

    def __init__(self) -> None:
        self.cells = np.zeros(cells, dtype="<i8")

    def apply(self, command: bytes) -> bytes:
        """Add a number to a cell."""
        try:
            verb, cell, number = command.split()
            index, amount = int(cell), int(number)
        except ValueError:
            raise CommandError("ADD <cell> <number>") from None
        if verb != b"ADD" or not 0 <= index < cells or abs(amount) > 1_000_000:
            raise CommandError(f"ADD <cell below {cells}> <number up to 1000000>")
        if not self.cells.flags.writeable:
            self.cells = self.cells.copy()  # the restored array is the read-only snapshot file
        self.cells[index] += amount
        return b"%d" % self.cells[index]

    def query(self, command: bytes) -> bytes:
        """Return the sum of all cells."""
        return b"%d" % self.cells.sum()

    def snapshot(self) -> Callable[[], memoryview]:
        """Return a frozen view; it is a copy, because later commands change the array."""
        copied = self.cells.copy()
        return lambda: copied.data

    def restore(self, data: memoryview) -> None:
        """Use the snapshot file as the array."""
        if len(data) != cells * 8:
            raise ValueError(f"a snapshot of {cells} cells has {cells * 8} bytes, not {len(data)}")
        self.cells = np.frombuffer(data, dtype="<i8")


class Documents(StateMachine):
    """PUT <name> <text> -> OK. As a query: <name> -> the text."""

    def __init__(self) -> None:
        self.documents: dict[str, memoryview] = {}

    def apply(self, command: bytes) -> bytes:
        """Store a document."""
        _, name, text = command.split(b" ", 2)
        self.documents[name.decode()] = memoryview(text)
        return b"OK"

    def query(self, command: bytes) -> bytes:
        """Return a document."""
        return bytes(self.documents.get(command.decode(), b""))

    def snapshot(self) -> Callable[[], bytes]:
        """Return a frozen view; copying the dict is enough, because documents are replaced and never modified."""
        frozen = dict(self.documents)
        return lambda: msgspec.msgpack.encode(frozen)

    def restore(self, data: memoryview) -> None:
        """Decode the names; the texts remain views into the file."""
        self.documents = msgspec.msgpack.decode(data, type=dict[str, memoryview])


async def main() -> None:
    """Write data, take a snapshot, then restart the node from it."""
    config = Config(members=["127.0.0.1:5111"], bind_addr="127.0.0.1:5111", data_dir="zero-copy-data")
    for fill in (True, False):
        state_machine = CompositeStateMachine({"grid": Grid, "documents": Documents})
        async with OctopiiNode(config, state_machine) as node:
            if fill:
                await node.propose_batch([b"grid:ADD %d %d" % (n, n) for n in range(1000)])
                await node.propose(b"documents:PUT readme hello")
                await node.force_snapshot()
            print("sum:", (await node.query(b"grid:SUM")).decode())
            print("readme:", (await node.query(b"documents:readme")).decode())
            grid, documents = state_machine["grid"], state_machine["documents"]
            assert isinstance(grid, Grid)
            assert isinstance(documents, Documents)
            array = "memory" if grid.cells.flags.owndata else "the snapshot file"
            print(f"cells are in {array}, readme is in {type(documents.documents['readme'].obj).__name__}")


if __name__ == "__main__":
    asyncio.run(main())
