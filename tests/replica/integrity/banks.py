"""Versions of a bank whose replays agree or differ, and simulated clusters that run them."""

import dataclasses

from octopii import CommandError, TypedStateMachine, command, query
from tests.replica.deploys import outcome, result, running


def bank(*, fee=0, text="no funds", declares=False, receipt=(), account=(), limit=1000):
    """Return a release of a typed class."""
    receipt_type = dataclasses.make_dataclass("Receipt", [("left", int), *[(name, int, 0) for name in receipt]])
    account_type = dataclasses.make_dataclass("Account", [("balance", int), *[(name, int, 0) for name in account]])

    class NoFunds(CommandError):
        def __init__(self, proof: str) -> None:
            super().__init__(text)

    class Bank(TypedStateMachine, transactional=True):
        errors = (NoFunds,) if declares else ()
        account: account_type = account_type(100)

        @command
        def withdraw(self, amount: int) -> None:
            if amount > limit:
                raise NoFunds("x" * 20_000)
            self.account.balance -= amount + fee

        @command
        def statement(self) -> receipt_type:
            return receipt_type(self.account.balance)

        @query
        def balance(self) -> int:
            return self.account.balance

    return Bank


OLD = bank()
HARMFUL = {"fee": bank(fee=2), "check": bank(limit=5)}
HARMLESS = {
    "refactoring": bank(),
    "error text": bank(text="insufficient funds"),
    "declared error": bank(declares=True),
    "field of a result": bank(receipt=["fee"]),
}
WITHDRAW = OLD.withdraw.encode(10)
CALLS = [WITHDRAW, OLD.withdraw.encode(5000), OLD.statement.encode()]


def started(members, **settings):
    cluster = running(*[OLD] * members, code="a", **{"digest_interval": 60.0} | settings)
    result(cluster, *CALLS)
    return cluster


def balances(cluster):
    """Return what each running node answers; None if it refuses."""
    calls = [outcome(cluster, OLD.balance.encode(), at=node.id) for node in cluster.nodes.values() if node.up]
    return [None if each.error else OLD.balance.decode(each.result[0]) for each in calls]
