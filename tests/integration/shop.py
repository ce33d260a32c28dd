"""A shop in which a lost, a repeated and a reinterpreted order all show. `rollouts.py` edits it into releases."""

from octopii import CommandError, TypedStateMachine, command, query, task

MARK = "a"
STEP = 1


@task(name="receipt")
def receipt(order: str) -> None:
    """No worker runs it, so its jobs stay."""


class Shop(TypedStateMachine, transactional=True):
    orders: list[str]

    @command
    def order(self, number: int) -> str:
        if number % STEP:
            raise CommandError(f"{MARK}{number}")
        self.orders.append(f"{MARK}{number}")
        receipt.enqueue(self.orders[-1])
        return self.orders[-1]

    @query
    def listed(self) -> list[str]:
        return list(self.orders)
