"""Two typed classes whose methods have the same names, for the tests of composites."""

from octopii import CommandError, TypedStateMachine, command, query
from octopii.machines import CompositeStateMachine, KvStateMachine


class SoldOut(CommandError):
    """A declared error."""


class Users(TypedStateMachine, transactional=False):
    """Names of people."""

    users: list[str]

    @command
    def add(self, name: str) -> str:
        """Add a user."""
        self.users.append(name)
        return "user"

    @query
    def names(self) -> list[str]:
        """Return all users."""
        return list(self.users)


class Items(TypedStateMachine, transactional=False):
    """Names of things."""

    errors = (SoldOut,)
    items: list[str]

    @command
    def add(self, name: str, count: int = 1) -> str:
        """Add an item."""
        if not count:
            raise SoldOut(name)
        self.items.append(name)
        return "item"

    @query
    def names(self) -> list[str]:
        """Return all items."""
        return list(self.items)


def shop(**parts):
    """Return a composite of both classes and an untyped part, with further or other parts. None removes one."""
    chosen = {"users": Users, "items": Items, "kv": KvStateMachine, **parts}
    return CompositeStateMachine({name: part for name, part in chosen.items() if part is not None})
