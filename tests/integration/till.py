"""State machines that read a price from the environment, so that the same code can compute different results."""

import os
import time

from octopii import TypedStateMachine, command, query, sql


def price() -> int:
    return int(os.environ["PRICE"])


class Till(TypedStateMachine, transactional=False):
    sales: list[int]

    @command
    def sell(self) -> int:
        self.sales.append(price())
        return self.sales[-1]

    @command
    def jam(self) -> None:
        raise MemoryError

    @query
    def listed(self) -> list[int]:
        return list(self.sales)


class SlowTill(Till, transactional=False):
    @command
    def count_cash(self) -> None:
        time.sleep(0.4)


class SqlTill(sql.SqliteStateMachine):
    sql_functions = (sql.Function("price", price, arguments=0),)
