"""An order book that shows exactly-once execution; `octopii demo` runs it.

    octopii serve --state-machine orders:OrderBook ...        # in this directory, or with it on PYTHONPATH

Each customer numbers their orders. The state machine accepts every order, even if its number is repeated. So if `audit`
finds each number once after a crash, the cluster has applied each command exactly once.
"""

import zlib

import msgspec

from octopii import CommandError, Replicated, command, query


class Order(msgspec.Struct, frozen=True, array_like=True):
    """One order; `taken_at` is the replicated time in seconds since 1970 (UTC)."""

    customer: str
    number: int
    article: str
    taken_at: float


class Audit(msgspec.Struct, frozen=True):
    """A summary of the book.

    `repeated` counts duplicate orders, `ranges` has the order numbers of each customer as inclusive ranges, and
    `checksum` covers all orders.
    """

    orders: int
    repeated: int
    ranges: dict[str, list[tuple[int, int]]]
    checksum: int


class OrderBook(Replicated):
    """All orders, oldest first."""

    book: list[Order]
    checksum: int = 0

    @command
    def place(self, customer: str, number: int, article: str) -> int:
        """Add an order and return its position in the book, from 1."""
        if not article:
            raise CommandError("an order needs an article")
        order = Order(customer, number, article, self.clock.now())
        self.book.append(order)
        self.checksum = zlib.crc32(msgspec.msgpack.encode(order), self.checksum)
        return len(self.book)

    @query
    def audit(self) -> Audit:
        """Summarise all orders."""
        numbers: dict[str, set[int]] = {}
        for order in self.book:
            numbers.setdefault(order.customer, set()).add(order.number)
        distinct = sum(map(len, numbers.values()))
        ranges = {customer: _ranges(sorted(taken)) for customer, taken in sorted(numbers.items())}
        return Audit(orders=len(self.book), repeated=len(self.book) - distinct, ranges=ranges, checksum=self.checksum)


def _ranges(numbers: list[int]) -> list[tuple[int, int]]:
    """Return ascending numbers as inclusive ranges."""
    runs: list[tuple[int, int]] = []
    for number in numbers:
        if runs and runs[-1][1] == number - 1:
            runs[-1] = (runs[-1][0], number)
        else:
            runs.append((number, number))
    return runs
