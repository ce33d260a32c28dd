"""A class whose commands have other outcomes from cluster version 6 on. Release 1.4 can import it too."""

import enum
from dataclasses import dataclass
from typing import Generic, TypeVar

from pydantic import BaseModel

from octopii import CommandError, TypedStateMachine, command, query

T = TypeVar("T")


class ShopError(CommandError):
    pass


@dataclass(slots=True)
class SoldOut(ShopError):
    left: int


class Status(enum.Enum):
    NEW = "new"
    PAID = "paid"


class Order(BaseModel, use_enum_values=True):
    status: Status = Status.NEW


class Page(BaseModel, Generic[T]):
    items: list[T]


class Base(TypedStateMachine, transactional=True):
    done: list[str]

    @command
    def note(self, text: str) -> None:
        self.done.append(text)


class Kiosk(Base):
    errors = (ShopError,)
    orders: list[Order]
    pages: list[Page[int]]

    @command
    def call_base(self) -> None:
        Base.note(self, "call_base")

    @command
    def store_order(self) -> None:
        self.note("store_order")
        self.orders.append(Order())

    @command
    def store_page(self) -> None:
        self.note("store_page")
        self.pages.append(Page(items=[1]))

    @command
    def return_page(self) -> Page[int]:
        self.note("return_page")
        return Page(items=[1])

    @command
    def store_error_text(self) -> None:
        try:
            self.call_base()
        except TypeError as error:
            self.note(str(error))

    @command
    def buy(self) -> None:
        raise SoldOut(3)

    @query
    def show(self) -> list[str]:
        return self.done


ONCE_REJECTED = [Kiosk.call_base, Kiosk.store_order, Kiosk.store_page, Kiosk.return_page]
ACCEPTED_TODAY = [method for method in ONCE_REJECTED if method.name != "store_order"]
"""That command would store an enum member as text, which is refused again from cluster version 10 on."""
