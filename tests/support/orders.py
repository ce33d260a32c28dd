"""A program whose records are like those of real programs: with an enum, a time and an inner record."""

from dataclasses import dataclass
from datetime import datetime, timedelta
from enum import Enum

from octopii import Replicated, command, query


class Status(Enum):
    OPEN = "open"
    SHIPPED = "shipped"


@dataclass
class Address:
    street: str
    city: str


@dataclass
class Order:
    number: int
    items: int
    status: Status
    due: datetime
    address: Address


class Orders(Replicated):
    orders: dict[int, Order]

    @command
    def place(self, order: Order) -> None:
        self.orders[order.number] = order

    @command
    def add_item(self, number: int) -> None:
        self.orders[number].items += 1

    @command
    def postpone(self, number: int) -> None:
        self.orders[number].due += timedelta(days=1)

    @command
    def ship(self, number: int) -> Order:
        order = self.orders[number]
        order.status = Status.SHIPPED
        return order

    @query
    def item_count(self, number: int) -> int:
        return self.orders[number].items

    @query
    def order(self, number: int) -> Order:
        return self.orders[number]
