"""Two versions of a class. The later one has a new field in its record."""

from octopii.typed.evolution.call_fields import describe_caller
from tests.typed.edits import edited, load

SOURCE = """
from dataclasses import dataclass
from octopii import Replicated, command, query

@dataclass
class User:
    name: str
    email: str
    #is_blocked: bool = False

class App(Replicated):
    users: dict[str, User]

    @command
    def save(self, user: User) -> None:
        self.users[user.name] = user

    @query
    def get(self, name: str) -> User:
        return self.users[name]
"""

NEW_SOURCE = edited(SOURCE, "#", "")
OLD, NEW = load(SOURCE), load(NEW_SOURCE)


def user(cls, *fields):
    return cls.save.parameters["user"](*fields)


def saving(cls, *fields, prefix=b""):
    """Return the call that a client with this class sends."""
    return describe_caller(cls.save) + prefix + cls.save.encode(user(cls, *fields))
