"""The program that is deployed: a typed class beside SQL, with a task. `hosts.py` edits it into releases.

Every write stores the number of the release that has applied it, so a write that another release applies again shows.
SQL shares that number among a few releases, because a pre-copy gives up if a statement has a different effect.
"""

from octopii import CommandError, TypedStateMachine, command, migrates, query, sql, task
from octopii.machines import CompositeStateMachine

RELEASE = 0
SNAPSHOT_VERSION = 1

REJECTED_ONE_IN = 7
"""Each release rejects this share of the orders, and the next release rejects other orders."""

CREATE_TABLE = "CREATE TABLE sale (position INTEGER PRIMARY KEY, name TEXT, release INTEGER, luck INTEGER)"
CREATE_BALLAST = (
    "CREATE TABLE ballast AS WITH n(i) AS (SELECT 1 UNION ALL SELECT 1 FROM n LIMIT 1500) SELECT zeroblob(3900) FROM n"
)

RELEASES_PER_FUNCTION = 8


@task(name="receipt")
def receipt(name: str) -> str:
    """Return a result that belongs to one write."""
    return f"receipt for {name}"


class Orders(TypedStateMachine, transactional=True):
    """Each order has its position, its name, the release, and the token of the caller's lock or 0."""

    snapshot_version = SNAPSHOT_VERSION

    orders: list[tuple[int, str, int, int]]

    @command
    def place(self, name: str, token: int = 0) -> tuple[int, str, int, int]:
        self.orders.append((len(self.orders) + 1, name, RELEASE, token))
        receipt.options(key=name).enqueue(name)
        if (sum(name.encode()) + RELEASE) % REJECTED_ONE_IN == 0:
            raise CommandError(f"release {RELEASE} rejects {name}")
        return self.orders[-1]

    @query
    def count(self) -> int:
        return len(self.orders)

    @query
    def listed(self) -> list[tuple[int, str, int, int]]:
        return list(self.orders)

    if SNAPSHOT_VERSION > 1:

        @migrates(from_version=1)
        def keep(self, state: dict) -> dict:
            return state


class Sales(sql.SqliteStateMachine):
    """A database whose statements can store the release."""

    sql_functions = [sql.Function("deployed", lambda: RELEASE // RELEASES_PER_FUNCTION, arguments=0)]


class Shop(CompositeStateMachine):
    """The class for `octopii serve --state-machine`."""

    def __init__(self) -> None:
        super().__init__({"orders": Orders, "sales": Sales})
