"""A program that writes to a database under a lock: `python -m tests.client.api.lock_holder ADDRESSES DATABASE TTL`.

The database refuses tokens that are older than the newest one, and records every write and refusal. If the file
DATABASE.stop exists, the holder deletes it and stops itself between two writes, as by SIGSTOP. It writes on before its
event loop can cancel it.
"""

import asyncio
import os
import signal
import sqlite3
import sys
import time
from contextlib import closing

from octopii import Client, LockLost

WRITES = 10
"""Writes of one holder."""

PAUSE_SECONDS = 0.005


def create(path: str) -> None:
    """Create the database."""
    with closing(sqlite3.connect(path, isolation_level=None)) as database:
        database.execute("PRAGMA journal_mode = WAL")
        database.execute("CREATE TABLE report (token INTEGER)")
        database.execute("INSERT INTO report VALUES (0)")
        database.execute("CREATE TABLE log (id INTEGER PRIMARY KEY, process INTEGER, token INTEGER, accepted INTEGER)")


def write(database: sqlite3.Connection, token: int) -> None:
    """Write to the report if the token is not too old."""
    with database:
        database.execute("BEGIN IMMEDIATE")
        accepted = database.execute("UPDATE report SET token = ? WHERE token <= ?", (token, token)).rowcount
        values = (os.getpid(), token, accepted)
        database.execute("INSERT INTO log (process, token, accepted) VALUES (?, ?, ?)", values)


def should_stop(path: str) -> bool:
    """Whether this process has to stop itself. Only one does."""
    try:
        os.unlink(f"{path}.stop")
    except FileNotFoundError:
        return False
    return True


async def main(addresses: str, path: str, ttl: float) -> None:
    """Get the lock again and again, until the process is killed."""
    database = sqlite3.connect(path, isolation_level=None, timeout=60.0)
    async with Client(addresses) as client:
        while True:
            try:
                async with client.lock("report", ttl=ttl) as lock:
                    for _ in range(WRITES):
                        write(database, lock.token)
                        if should_stop(path):
                            os.kill(os.getpid(), signal.SIGSTOP)
                            write(database, lock.token)
                        time.sleep(PAUSE_SECONDS)  # noqa: ASYNC251
            except LockLost:
                continue


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], sys.argv[2], float(sys.argv[3])))
