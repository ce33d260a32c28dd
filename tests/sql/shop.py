"""A composite of a typed class and a database, and a task."""

from octopii import TypedStateMachine, command, query, sql, task
from octopii.machines import CompositeStateMachine


class Stock(TypedStateMachine, transactional=True):
    """A number."""

    count: int = 0

    @command
    def add(self) -> int:
        self.count += 1
        return self.count

    @query
    def get(self) -> int:
        return self.count


class Shop(CompositeStateMachine):
    """The database is not the first part, so that it does not begin the snapshot."""

    def __init__(self):
        super().__init__({"stock": Stock, "db": sql.SqliteStateMachine})


@task
def ping() -> None:
    """A task without arguments."""
