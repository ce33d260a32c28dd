"""A state machine that stores numbers in typed state, in SQL and in keys, and the calls that write and read them."""

from octopii import BlockingClient, TypedStateMachine, command, query, sql
from octopii.machines import CompositeStateMachine

PADDING_BYTES = 9000
"""A typed command spans pages, so that a power cut can tear it."""

_CREATE_TABLE = "CREATE TABLE IF NOT EXISTS numbers (number INTEGER)"


class Numbers(TypedStateMachine, transactional=True):
    numbers: list[int]

    @command
    def add(self, number: int, padding: bytes) -> None:
        self.numbers.append(number)

    @query
    def listed(self) -> list[int]:
        return list(self.numbers)


class Ledger(CompositeStateMachine):
    def __init__(self) -> None:
        super().__init__({"numbers": Numbers, "database": sql.SqliteStateMachine})


def write_typed(client: BlockingClient, number: int) -> None:
    """Store a number in the typed state."""
    client.call(Numbers.add, number, b"x" * PADDING_BYTES)


def write_row(client: BlockingClient, number: int) -> None:
    """Store a number in SQL."""
    with sql.connect(client, autocommit=True) as database:
        database.execute(_CREATE_TABLE)
        database.execute("INSERT INTO numbers VALUES (?)", (number,))


def write_key(client: BlockingClient, number: int) -> None:
    """Store a number as a key."""
    client.kv.put(str(number), "stored")


def read_all(client: BlockingClient) -> list[int]:
    """Return the numbers of all three parts, with any duplicates."""
    with sql.connect(client, autocommit=True) as database:
        database.execute(_CREATE_TABLE)
        rows = [number for (number,) in database.execute("SELECT number FROM numbers")]
    return [*client.call(Numbers.listed), *rows, *map(int, client.kv.get_prefix(""))]
