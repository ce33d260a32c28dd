"""A typed class and a composite, for the tests of what a node shows about its state machine."""

from dataclasses import dataclass

from octopii import CommandError, TypedStateMachine, command, query
from octopii.machines import CompositeStateMachine, KvStateMachine
from octopii.sql import SqliteStateMachine


@dataclass
class Lot:
    """What is for sale."""

    title: str
    price: int


class Auction(TypedStateMachine, transactional=True):
    """The names `add` and `add_many` begin alike."""

    lots: dict[int, Lot]
    bidders: set[str]
    bids: list[int]
    currency: str = "EUR"

    @command
    def add(self, number: int, title: str) -> None:
        """Offer a lot."""
        self.lots[number] = Lot(title, 0)

    @command
    def add_many(self, lots: list[Lot]) -> None:
        """Offer lots under the next numbers."""
        self.lots.update(enumerate(lots, len(self.lots)))

    @command
    def bid(self, number: int, bidder: str, price: int) -> None:
        """Raises `KeyError` for an unknown lot."""
        if price <= self.lots[number].price:
            raise CommandError("too low")
        self.lots[number].price = price
        self.bidders.add(bidder)
        self.bids.append(price)

    @query
    def lot(self, number: int) -> Lot:
        """Return a lot with its highest bid."""
        return self.lots[number]

    @query
    def search(self, title: str, limit: int = 10) -> list[int]:
        """Return the numbers of the lots with this title."""
        found = [number for number, lot in self.lots.items() if lot.title == title]
        if not found:
            raise CommandError(f"no lot is called {title}")
        return found[:limit]


def house():
    """Return a composite with each kind of part, and with one class twice."""
    return CompositeStateMachine({"art": Auction, "wine": Auction, "kv": KvStateMachine, "db": SqliteStateMachine})
