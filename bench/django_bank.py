"""The Django application of `django_requests`, in processes that each keep one connection.

Standard input has a line of JSON with the database and the number of processes, and then one for each measurement:
the request, the processes that make it, and the seconds. Each measurement prints its requests per second.
"""

import asyncio
import itertools
import json
import multiprocessing
import os
import random
import sys
import time
from collections.abc import Callable
from multiprocessing.connection import Connection
from typing import Any

import django
import uvloop
from django.conf import settings
from django.db import connection, models, transaction

from octopii import Client, sql

ACCOUNTS = 1000
WRITERS = 16
LOCK = "SELECT pg_advisory_xact_lock(1)"
INSERT = "INSERT INTO bank_entry (account_id, amount, note, created) VALUES (1, 1, 'note', '2000-01-01')"

_request_numbers = itertools.count()

if __name__ == "__main__":  # models need the settings
    DATABASE, PROCESSES = json.loads(sys.stdin.readline())
    settings.configure(DATABASES={"default": DATABASE}, USE_TZ=True)
    django.setup()


class Account(models.Model):
    name = models.CharField(max_length=50)
    balance = models.IntegerField(default=0)

    class Meta:
        app_label = "bank"


class Entry(models.Model):
    account = models.ForeignKey(Account, models.CASCADE)
    amount = models.IntegerField()
    note = models.CharField(max_length=100)
    created = models.DateTimeField(auto_now_add=True)

    class Meta:
        app_label = "bank"


def create(account: int | None = None) -> int:
    Entry.objects.create(account_id=account or random.randint(1, ACCOUNTS), amount=1, note="x" * 50)
    return 1


def page(queries: int = 30) -> int:
    for _ in range(queries):
        Account.objects.get(pk=random.randint(1, ACCOUNTS))
    return 0


def transfer(*, takes_lock: bool = False) -> int:
    with transaction.atomic():
        if takes_lock:
            connection.connection.execute(LOCK)
        numbers = sorted(random.sample(range(1, ACCOUNTS + 1), 2))  # in this order, row locks cannot deadlock
        accounts = [Account.objects.select_for_update().get(pk=number) for number in numbers]
        for account, change in zip(accounts, (-1, 1), strict=True):
            account.balance += change
            account.save(update_fields=["balance"])
        return create(numbers[0])  # the foreign key to a third account would lock that too, in any order


def transfer_in_turn() -> int:
    return transfer(takes_lock=connection.vendor == "postgresql")


def create_many() -> int:
    with transaction.atomic():
        return sum(create() for _ in range(200))


def atomic_request() -> int:
    """One block around the whole view, as with `ATOMIC_REQUESTS`. Every tenth request writes."""
    if (next(_request_numbers) + os.getpid()) % 10 == 0:  # the processes do not all write at the same time
        return transfer()
    with transaction.atomic():
        return page(5)


REQUESTS: dict[str, Callable[[], int]] = {
    each.__name__: each for each in (create, page, transfer, transfer_in_turn, create_many, atomic_request)
}
"""Each returns the number of entries that it has added."""


async def _connect_writers() -> list[Any]:
    if connection.vendor != "postgresql":
        client = Client(DATABASE["NAME"])
        return [sql.connect_async(client, transactions="locking", timeout=60) for _ in range(WRITERS)]
    address = "postgresql://{USER}:{PASSWORD}@{HOST}:{PORT}/{NAME}?sslmode=disable".format_map(DATABASE)
    return [await connection.Database.AsyncConnection.connect(address) for _ in range(WRITERS)]


async def insert_together(writers: list[Any], until: float) -> list[int]:
    """Run transactions of one INSERT on all connections, without Django. Returns a 1 for each transaction."""
    # On both databases, the statement runs as soon as it has the lock, without another round trip.
    statement = f"{LOCK}; {INSERT}" if connection.vendor == "postgresql" else INSERT
    added: list[int] = []

    async def repeat(db: Any) -> None:
        while not added or time.monotonic() < until:
            await db.execute(statement)
            await db.commit()
            added.append(1)

    await asyncio.gather(*map(repeat, writers))
    return added


def _set_isolation_level(level: str) -> None:
    """Change the level of Octopii."""
    options = connection.settings_dict["OPTIONS"]
    if connection.vendor != "sqlite" or options.get("isolation_level", "serializable") == level:
        return
    options["isolation_level"] = level
    connection.close()


def _serve(pipe: Connection) -> None:
    for _ in range(5):  # a client of Octopii opens its second connection after some queries
        page()
    pipe.send(None)
    runner = asyncio.Runner(loop_factory=uvloop.new_event_loop)
    writers: list[Any] = []
    while True:
        name, until = pipe.recv()
        if name == "insert_together":
            writers = writers or runner.run(_connect_writers())
            pipe.send(runner.run(insert_together(writers, until)))
            continue
        _set_isolation_level("read committed" if name == "atomic_request" else "serializable")
        added = [REQUESTS[name]()]
        while time.monotonic() < until:
            added.append(REQUESTS[name]())
        pipe.send(added)


def main() -> None:
    with connection.schema_editor() as editor:
        editor.create_model(Account)
        editor.create_model(Entry)
    Account.objects.bulk_create(Account(id=number, name=f"account {number}") for number in range(1, ACCOUNTS + 1))
    connection.close()
    pipes, entries = [], 0
    for _ in range(PROCESSES):
        ours, theirs = multiprocessing.Pipe()
        multiprocessing.get_context("fork").Process(target=_serve, args=(theirs,), daemon=True).start()
        theirs.close()
        pipes.append(ours)
        ours.recv()
    for name, processes, seconds in map(json.loads, sys.stdin):
        began = time.monotonic()
        for pipe in pipes[:processes]:
            pipe.send((name, began + seconds))
        added = [each for pipe in pipes[:processes] for each in pipe.recv()]
        entries += sum(added)
        print(len(added) / (time.monotonic() - began), flush=True)
    found = Account.objects.aggregate(sum=models.Sum("balance"))["sum"], Entry.objects.count()
    assert found == (0, entries), f"the balances and the number of entries are {found} instead of {(0, entries)}"


if __name__ == "__main__":
    main()
