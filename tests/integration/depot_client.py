"""A program that uses most of a client, with either release. It prints what it has seen as JSON."""

import json
import sys

from depot import Depot, OutOfStock, double, fail

from octopii import BlockingClient, JobFailed, LockNotHeld, sql


def typed_calls(client):
    return [client.call(Depot.take, 1), client.call(Depot.left)]


def declared_error(client):
    try:
        client.call(Depot.take, 100)
    except OutOfStock as error:
        return error.left


def idempotency_key(client):
    return [client.call(Depot.take.options(idempotency_key="once"), 1) for _ in range(2)]


def keys(client):
    client.kv.put("colour/sky", "blue")
    client.kv.put("colour/grass", "green")
    client.kv.delete("colour/sky")
    return {key: item.value.decode() for key, item in client.kv.get_prefix("colour/").items()}


def watch(client):
    before = client.kv.get_prefix("watched/").revision
    client.kv.put("watched/key", "new")
    event = next(iter(client.kv.watch_prefix("watched/", after=before)))
    return [event.key, event.value.decode()]


def fence(client):
    with client.lock("report") as lock:
        client.kv.put("report", "in time", fence=lock)
    try:
        client.kv.put("report", "too late", fence=lock)
    except LockNotHeld:
        return client.kv.get("report").value.decode()


def sql_transaction(client):
    database = sql.connect(client, transactions="locking")
    for text, end in (("committed", database.commit), ("rolled back", database.rollback)):
        database.execute("BEGIN")
        database.execute("INSERT INTO notes VALUES (?)", (text,))
        end()
    rows = database.execute("SELECT text FROM notes").fetchall()
    database.close()
    return rows


def job_result(client):
    return client.enqueue(double, 21).result(timeout=40)


def job_failure(client):
    try:
        client.enqueue(fail).result(timeout=40)
    except JobFailed as error:
        return "no such parcel" in str(error)


if __name__ == "__main__":
    steps = (typed_calls, declared_error, idempotency_key, keys, watch, fence, sql_transaction, job_result, job_failure)
    with BlockingClient(sys.argv[1], timeout=40) as connected:
        print(json.dumps({step.__name__: step(connected) for step in steps}))
