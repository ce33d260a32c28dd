"""The programs of the scenario files. Each is a shop: `buy` stores a price and returns it, and `listed` returns all."""

from functools import cache

from octopii import Replicated, command, migrates, query, sql


@cache  # a node hashes the source of each class that it has not seen
def with_fields(price):
    class Shop(Replicated):
        sold: list[int]

        @command
        def buy(self) -> int:
            self.sold.append(price)
            return price

        @query
        def listed(self) -> list[int]:
            return list(self.sold)

    return Shop


@cache
def with_tables(price):
    class Shop(sql.ReplicatedWithTables):
        schema = ("CREATE TABLE sold (price INTEGER)",)

        @command
        def buy(self) -> int:
            self.db.execute("INSERT INTO sold VALUES (?)", (price,))
            return price

        @query
        def listed(self) -> list[int]:
            return [each for (each,) in self.db.execute("SELECT price FROM sold ORDER BY rowid")]

    return Shop


@cache
def repricing(price):
    """Return a class whose migration divides by the price of its host, which may be 0 or differ between hosts."""

    class Shop(with_fields(price)):
        snapshot_version = 2

        @migrates(from_version=1)
        def reprice(self, state):
            return {"sold": [each // price for each in state["sold"]]}

    return Shop


def hash_from_name(name):
    """Return the hash of the code of a program that a scenario calls by this name. A hash has to be hexadecimal."""
    return name.encode().hex()


def name_from_hash(code_hash):
    return bytes.fromhex(code_hash).decode()


CLASSES = {"fields": with_fields, "tables": with_tables, "repricing": repricing}

Shop = with_fields(100)
"""The class with which callers encode their calls."""
