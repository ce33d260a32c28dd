"""A state machine with two databases."""

from octopii.django import DjangoSqlite
from octopii.machines import CompositeStateMachine


class Both(CompositeStateMachine):
    def __init__(self):
        super().__init__({"main": DjangoSqlite, "second": DjangoSqlite})
