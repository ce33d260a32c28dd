"""The bank of `table_transactions`: one transfer with two reads and three writes, and four ways to run it."""

import random
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

from octopii import BlockingClient, command, sql

ACCOUNTS = 1000
TIMEOUT_SECONDS = 60

SCHEMA = """
CREATE TABLE account (id INTEGER PRIMARY KEY, balance INTEGER NOT NULL);
CREATE TABLE entry (id {serial} PRIMARY KEY, source INTEGER NOT NULL, target INTEGER NOT NULL);
WITH RECURSIVE numbers(n) AS (SELECT 0 UNION ALL SELECT n + 1 FROM numbers WHERE n + 1 < {accounts})
INSERT INTO account SELECT n, 0 FROM numbers;
"""
TOTALS = "SELECT (SELECT sum(balance) FROM account), (SELECT count(*) FROM entry)"

_READ = "SELECT balance FROM account WHERE id = ?"
_WRITE = "UPDATE account SET balance = ? WHERE id = ?"
_NOTE = "INSERT INTO entry (source, target) VALUES (?, ?)"
_SQLITE_STATEMENTS = (_READ, _WRITE, _NOTE)
_POSTGRESQL_STATEMENTS = tuple(each.replace("?", "%s") for each in (f"{_READ} FOR UPDATE", _WRITE, _NOTE))

STORED_FUNCTION = """
CREATE FUNCTION transfer(payer int, payee int) RETURNS void LANGUAGE plpgsql AS $$
DECLARE payer_balance int; payee_balance int;
BEGIN
    SELECT balance INTO payer_balance FROM account WHERE id = payer FOR UPDATE;
    SELECT balance INTO payee_balance FROM account WHERE id = payee FOR UPDATE;
    UPDATE account SET balance = payer_balance - 1 WHERE id = payer;
    UPDATE account SET balance = payee_balance + 1 WHERE id = payee;
    INSERT INTO entry (source, target) VALUES (payer, payee);
END $$
"""

Ways = dict[str, Callable[[int, int], object]]
"""By name, functions that transfer from one account to another."""


class Bank(sql.ReplicatedWithTables):
    schema = (SCHEMA.format(serial="INTEGER", accounts=ACCOUNTS),)

    @command
    def transfer(self, source: int, target: int) -> None:
        _transfer(self.db, _SQLITE_STATEMENTS, source, target)


def _transfer(db: Any, statements: tuple[str, ...], source: int, target: int) -> None:
    read, write, note = statements
    (source_balance,) = db.execute(read, (source,)).fetchone()
    (target_balance,) = db.execute(read, (target,)).fetchone()
    db.execute(write, (source_balance - 1, source))
    db.execute(write, (target_balance + 1, target))
    db.execute(note, (source, target))


def octopii_ways(address: str) -> Ways:
    client = BlockingClient(address, timeout=TIMEOUT_SECONDS)
    db = sql.connect(client, transactions="locking", timeout=TIMEOUT_SECONDS)

    def in_transaction(source: int, target: int) -> None:
        with db:
            db.execute("BEGIN")
            _transfer(db, _SQLITE_STATEMENTS, source, target)

    return {"command": lambda source, target: client.call(Bank.transfer, source, target), "locking": in_transaction}


def connect_to_postgresql(url: str) -> Any:
    import psycopg  # only this peer needs it

    return psycopg.connect(url, autocommit=True)


def postgresql_ways(url: str) -> Ways:
    db = connect_to_postgresql(url)

    def in_transaction(source: int, target: int) -> None:
        with db.transaction():
            _transfer(db, _POSTGRESQL_STATEMENTS, source, target)

    def in_function(source: int, target: int) -> None:
        db.execute("SELECT transfer(%s, %s)", (source, target))

    return {"statements": in_transaction, "function": in_function}


def serve(pipe: Connection, connect: Callable[[str], Ways], address: str) -> None:
    """Run a caller's process. For each way and deadline from the pipe, send back the number of transfers."""
    ways = connect(address)
    while True:
        way, until = pipe.recv()
        count = 0
        while not count or time.monotonic() < until:
            source, target = sorted(random.sample(range(ACCOUNTS), 2))  # in this order, row locks cannot deadlock
            ways[way](source, target)
            count += 1
        pipe.send(count)
