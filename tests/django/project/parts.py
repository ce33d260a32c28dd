"""A state machine with two databases and a class."""

from octopii import TypedStateMachine, command
from octopii.django import DjangoSqlite
from octopii.machines import CompositeStateMachine


class Counter(TypedStateMachine, transactional=False):
    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count


class Both(CompositeStateMachine):
    def __init__(self):
        super().__init__({"main": DjangoSqlite, "second": DjangoSqlite, "counter": Counter})
