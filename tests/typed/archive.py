"""A class with records for many blocks, which release 1.4 can run too."""

from dataclasses import dataclass, field
from decimal import Decimal

from octopii import TypedStateMachine, command


@dataclass
class Paper:
    text: str
    price: Decimal = Decimal("9.90")
    tags: set[int] = field(default_factory=set)


class Archive(TypedStateMachine, transactional=True):
    by_id: dict[int, Paper]
    in_order: list[Paper]
    shelves: dict[int, list[Paper]]

    @command
    def fill(self, count: int) -> None:
        for number in range(count):
            self.by_id[-number] = Paper("x" * 150, tags={number, 8})
            self.in_order.append(Paper(f"{number:150}"))
            self.shelves[number] = [Paper("y" * 150)]

    def digest(self):
        """The simplest digest that a user can write depends on the borders of blocks."""
        return b"".join(self.snapshot()())
