"""Uses each kind of client on the node whose address is the argument, and prints what it has read."""

import asyncio
import sys

import sqlalchemy

import octopii.sql
from octopii import BlockingClient, BlockingWorker, Client, task

ADDRESS = sys.argv[1]


@task(name="double")
def double(number: int) -> int:
    return 2 * number


async def use_asyncio() -> None:
    async with Client(ADDRESS) as client, client.lock("door"):
        print((await client.kv.get("colour")).value.decode())
    connection = octopii.sql.connect_async(ADDRESS)
    cursor = await connection.execute("select n from numbers")
    print(await cursor.fetchall())
    await connection.close()


with BlockingClient(ADDRESS) as blocking:
    with blocking.lock("door") as lock:
        blocking.kv.put("colour", "blue", fence=lock)
    with BlockingWorker(blocking, double):
        print(blocking.enqueue(double, 21).result())

engine = sqlalchemy.create_engine(f"octopii:///{ADDRESS}")
with engine.begin() as transaction:
    transaction.exec_driver_sql("create table numbers (n)")
    transaction.exec_driver_sql("insert into numbers values (7)")
engine.dispose()
asyncio.run(use_asyncio())
BlockingClient(ADDRESS).kv.put("left", "open")  # its session is closed at exit
