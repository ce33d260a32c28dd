"""Versions of a class whose parameters and records differ. Each reads the others' snapshots."""

from tests.typed.edits import edited, load

SOURCE = """
from octopii import query
@dataclass
class Order:
    qty: int
    pass
class App(TypedStateMachine, transactional=True):
    orders: list[int]
    @command
    def order(self, qty: int, off: int = 0) -> None:
        self.orders.append(qty - off)
    @command
    def put(self, order: Order) -> None:
        self.orders.append(order.qty)
    @query
    def listed(self) -> list[int]:
        return list(self.orders)
"""
OLD = load(SOURCE)
NEW = load(edited(SOURCE, "= 0", "= 0, tip: int = 0", "pass", "note: str = ''", "(self)", "(self, skip: int = 0)"))
INSERTED = load(edited(SOURCE, "off: int", "fee: int = 0, off: int"))


def order_class(cls):
    return cls.put.parameters["order"]
