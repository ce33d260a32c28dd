"""A replicated inventory, as a typed state machine.

    python inventory.py                                   # one node, embedded in this program
    octopii serve --state-machine inventory:Inventory ... # a server

The README shows how to start three servers.
"""

import asyncio

from octopii import CommandError, Config, OctopiiNode, Replicated, command, query


class Inventory(Replicated):
    """The number of pieces of each item."""

    stock: dict[str, int]  # annotated attributes are the replicated state

    @command
    def add(self, item: str, count: int = 1) -> int:
        """Add pieces of an item and return the new number."""
        self.stock[item] = self.stock.get(item, 0) + count
        return self.stock[item]

    @command
    def take(self, item: str, count: int = 1) -> int:
        """Remove pieces of an item and return the new number; raises `CommandError` if there are too few."""
        if self.stock.get(item, 0) < count:
            raise CommandError(f"only {self.stock.get(item, 0)} {item} left")
        self.stock[item] -= count
        return self.stock[item]

    @query
    def count(self, item: str) -> int:
        """Return the number of pieces of an item."""
        return self.stock.get(item, 0)


async def main() -> None:
    """Start a node, change the inventory and read it."""
    config = Config(members=["127.0.0.1:5051"], bind_addr="127.0.0.1:5051", data_dir="inventory-data")
    async with OctopiiNode(config, Inventory()) as node:
        # When a call returns, the command is on disk on a majority of nodes and has been applied exactly once.
        before = await node.call(Inventory.add, "apples", count=3)
        await node.call(Inventory.take, "apples")
        try:
            await node.call(Inventory.take, "pears")
        except CommandError as error:
            print("rejected:", error)
        after = await node.call(Inventory.count, "apples")
        print(f"apples: {before}, then {after}")


if __name__ == "__main__":
    asyncio.run(main())
