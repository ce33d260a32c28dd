"""Programs for what cluster version 2 stores. As in `programs.py`, leave them as they are."""

import contextlib
from collections import Counter

import pytest

from octopii import BlockingWorker, CommandError, JobFailed, TypedStateMachine, command, query, sql, task
from octopii.http import HttpServer
from tests.http.requests import request

DECADE = "3650d"


def without_path(function):
    """Keep the directories of this host out of the traceback that a failed job stores."""
    function.__code__ = function.__code__.replace(co_filename="programs_1_1.py")
    return function


@task(name="receipt", queue="mail", result_ttl=DECADE)
@without_path
def receipt(name: str, cents: int) -> str:
    if not cents:
        raise ValueError("nothing was paid")
    return f"{name} paid {cents}"


@task(name="statement", queue="print")
def statement(name: str) -> None:
    """No worker has it, so its jobs wait."""


@task(name="leap-day", cron="0 2 29 2 *", timezone="Europe/Berlin")
def leap_day() -> None:
    """Its schedule is stored. `read` leaves it out, because it is forgotten after 30 days."""


class Overdrawn(CommandError):
    pass


class Bank(TypedStateMachine, transactional=True):
    errors = (Overdrawn,)

    balances: dict[str, int]
    labels: Counter[str]
    history: list[str]

    @command
    def pay(self, name: str, cents: int, labels: set[str]) -> int:
        self.balances[name] = self.balances.get(name, 0) + cents
        self.labels.update(labels)
        self.history += labels
        statement.enqueue(name)
        if self.balances[name] < 0:
            raise Overdrawn(name)
        return self.balances[name]

    @query
    def show(self) -> str:
        return repr((dict(self.balances), dict(self.labels), list(self.history)))


class JobsAndConditions:
    create = Bank

    @classmethod
    def write(cls, client, address, turn):
        cls.write_once(client, turn)
        with client.lock("audit") as lock:
            client.call(Bank.pay.options(fence=lock), "adam", turn, {"fenced"})
            client.kv.put("audited", str(turn), fence=lock)
        client.pause_commands()
        client.resume_commands(force=True)  # a member may be down
        with BlockingWorker(client, receipt, leap_day):
            client.enqueue(receipt, "zoë", turn).result(timeout=30)
            with pytest.raises(JobFailed):
                client.enqueue(receipt, "adam", 0).result(timeout=30)
        client.enqueue(statement, "cancelled").cancel()

    @staticmethod
    def write_once(client, turn):
        """Make the calls that have an idempotency key."""
        pay = Bank.pay.options(idempotency_key=f"payment {turn}")
        assert client.call(pay, "zoë", 100, {"tea", "cake", f"round {turn}"}) == 100 * turn
        with pytest.raises(Overdrawn):
            client.call(Bank.pay.options(idempotency_key=f"debt {turn}"), "zoë", -100 * turn - 1, {"undone"})
        client.enqueue(statement.options(delay=DECADE, priority=turn, idempotency_key=f"later {turn}"), "later")

    @staticmethod
    def write_over_http(node, turn):
        """Only there can a write of the built-in store have an idempotency key."""
        headers = {"Idempotency-Key": f"put {turn}"}
        with HttpServer(node) as server:
            assert request(server.url, "v1/kv/once", method="PUT", body=b"%d" % turn, headers=headers).status == 200

    @staticmethod
    def read(node):
        fields = ("task", "queue", "priority", "attempts", "idempotency_key", "arguments", "result", "error")
        values = {key: repr((item.value, item.revision)) for key, item in node.kv.get_prefix("").items()}
        values["bank"] = node.call(Bank.show)
        for job in (node.jobs.get(each.id).info() for each in node.jobs.list()):
            values[f"job {job.id}"] = [str(job.state), job.enqueued_at.isoformat(), *(getattr(job, f) for f in fields)]
        return values


class LockingSql:
    create = sql.SqliteStateMachine

    @staticmethod
    def write(client, address, turn):
        with contextlib.closing(sql.connect(address, transactions="locking")) as db:
            db.execute("CREATE VIRTUAL TABLE IF NOT EXISTS notes USING fts5(text)")
            db.execute("CREATE TABLE IF NOT EXISTS best (note, score, changed, at DEFAULT CURRENT_TIMESTAMP)")
            db.executemany("INSERT INTO notes VALUES (?)", [("tea " * turn,), ("cake",), ("coffee",)])
            found = "SELECT rowid, round(bm25(notes), 6), changes() FROM notes('tea')"
            db.execute(f"INSERT INTO best (note, score, changed) {found}")
            db.commit()

    @staticmethod
    def read(node):
        with contextlib.closing(sql.connect(node.address)) as db:
            return {table: [list(row) for row in db.execute(f"SELECT * FROM {table}")] for table in ("notes", "best")}


PROGRAMS = {"jobs-and-conditions": JobsAndConditions, "locking-sql": LockingSql}
