"""State machines written as plain typed methods. Commands, results and snapshots are encoded automatically.

    class OutOfStock(CommandError): ...

    class Inventory(Replicated):
        errors = (OutOfStock,)                         # callers get these exceptions as they are

        stock: dict[str, int] = {}            # annotated attributes are the state, and saved in snapshots

        @command
        def reserve(self, sku: str, n: int = 1) -> int:
            if self.stock.get(sku, 0) < n:
                raise OutOfStock(sku)
            self.stock[sku] -= n
            return self.stock[sku]

        @query
        def available(self, sku: str) -> int:
            return self.stock.get(sku, 0)

    left = await client.call(Inventory.reserve, "apple", n=3)          # an int, for type checkers too

The state consists of the attributes that the class body annotates. Dicts, lists,
sets and deques that the class body declares start empty, and its other fields need a default. A class with its own
`snapshot` and `restore` may keep any other attributes, unless it is transactional.

In a `Replicated` class, a command that raises has changed nothing. Between two commands, the state is exactly what a
snapshot would restore, so a restored replica gives the same results as one that never stopped. The manual's page
"Typed state" lists the supported types, and `octopii.typed.tracking` explains how writes are noticed.

Only commands and `compact` can change the state of a running node. A command method that is called on the object
directly, outside of another command, raises an error that points to `node.call`.

A call is the MessagePack array [name, [argument, ...]]. The caller fills in all defaults, so a later
program with other defaults does not change the meaning of the log. The receiver checks the values against the
annotations, and rejects invalid ones with `CommandError`. A snapshot stores each field in its own blocks, each small
enough for one C call.

Snapshots and the data directory record the shapes of the types, so a node refuses a program that would lose stored
values or misread them. The manual's page "Deploy a new version" says what a later program may change, and how
`@migrates` converts the state.
"""

from typing import TYPE_CHECKING

from octopii.typed.method import ConsistencyName, Method, command, query

if TYPE_CHECKING:
    from octopii.typed.machine import Replicated, TypedStateMachine, command_table, typed_methods
    from octopii.typed.migrations import migrates

__all__ = [
    "ConsistencyName",
    "Method",
    "Replicated",
    "TypedStateMachine",
    "command",
    "command_table",
    "migrates",
    "query",
    "typed_methods",
]

if not TYPE_CHECKING:

    def __getattr__(name: str) -> object:
        """Import `machine` when it is first used (PEP 562): a client needs only the methods."""
        if name not in ("Replicated", "TypedStateMachine", "command_table", "migrates", "typed_methods"):
            raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
        from octopii.typed import machine, migrations

        return getattr(migrations if name == "migrates" else machine, name)
