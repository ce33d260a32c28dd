"""The same statements give the same results and the same database on every host, or are refused."""

import contextlib
import locale
import os
import random
import time
from typing import Any

import apsw
import pytest

from octopii.sql import SqliteStateMachine
from octopii.sql.messages import (
    Commit,
    Committed,
    Continue,
    Counters,
    Execute,
    Expected,
    Failure,
    NeedsTry,
    Read,
    Statement,
    Transaction,
    Try,
    decode_reply,
    encode,
)
from octopii.testing import ManualClock, check_determinism
from octopii.testing.clock import START_TIME
from tests.sql.member import Member, execute
from tests.sql.statements import ACCEPTED, PEOPLE, REFUSED, SCHEMA, SCHEMA_CHANGES, TABLES

ZONES = {"1": "JST-9", "2": "EST5"}  # these need no files with time zones


def in_another_place() -> SqliteStateMachine:
    """Create the state machine in the time zone and language of another host, if this is one of the child processes."""
    zone = ZONES.get(os.environ.get("PYTHONHASHSEED", ""))
    if zone is not None:
        os.environ["TZ"] = zone
        time.tzset()
        with contextlib.suppress(locale.Error):  # where it is installed: a decimal comma, and another capital i
            locale.setlocale(locale.LC_ALL, "tr_TR.UTF-8")
    return SqliteStateMachine()


@pytest.mark.integration
def test_hosts_agree() -> None:
    """Over 200 statements give equal results with other clocks, time zones, hash seeds, and after a restore."""
    assert len(ACCEPTED) > 200
    check_determinism(
        in_another_place,
        [execute(sql) for sql in (*ACCEPTED, *REFUSED)],
        queries=[encode(Read(Statement(f"SELECT * FROM {table}"))) for table in TABLES],
        snapshot_every=40,
        compare_snapshots=False,  # equal databases may differ in unused bytes
    )


def test_what_differs_is_refused() -> None:
    """Statements that may differ between hosts, or outlast a transaction, fail with a reason; the others do not."""
    state_machine = SqliteStateMachine()
    state_machine.use_clock(clock := ManualClock())
    constraints = 0
    for sql in ACCEPTED:
        clock.next_entry(seconds=1)
        reply = decode_reply(state_machine.apply(execute(sql)))
        if isinstance(reply, Failure):
            assert reply.message == "integer overflow" or reply.code & 0xFF == apsw.SQLITE_CONSTRAINT, (sql, reply)
            constraints += reply.message != "integer overflow"
    assert constraints == 5
    for sql in REFUSED:
        reply = decode_reply(state_machine.apply(execute(sql)))
        assert isinstance(reply, Failure), sql
        assert "refused" in reply.message or "only by" in reply.message, (sql, reply)


@pytest.mark.slow
@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.heavy) for seed in range(1, 40))])
def test_trials_and_restores_leave_no_trace(seed: int) -> None:
    """A member that serves clients has the same results as one that only applies, and is often restored."""
    rng = random.Random(seed)
    statements = [*ACCEPTED, *REFUSED, *SCHEMA_CHANGES]
    serving, restored = Member(*SCHEMA), Member(*SCHEMA)
    for index in range(2, 150):
        if rng.random() < 0.1:
            restored = restored.restored()
        transaction = rng.choices(statements, k=rng.choice((1, 1, 3)))
        for sql in (*transaction, rng.choice(statements)):
            rng.choice((serving.begin, serving.read))(sql)
        for member in (serving, restored):
            member.state_machine.clock.set(START_TIME + index, index=index)
        assert serving.execute(*transaction) == restored.execute(*transaction), transaction
    for table in TABLES:
        assert serving.read(f"SELECT * FROM {table}") == restored.read(f"SELECT * FROM {table}")


@pytest.mark.heavy
def test_trials_leave_no_trace_with_new_seeds(sweep):
    """The same in runs that no test has tried before."""
    sweep(test_trials_and_restores_leave_no_trace)


def apply(member: Member, command: Execute | Commit) -> Any:
    """Return the reply to a command."""
    return decode_reply(member.state_machine.apply(encode(command)))


def try_all(member: Member, seed: int, texts: list[str]) -> Transaction:
    """Try statements one by one as a client does, up to one that ends the transaction."""
    transaction = Transaction(0.0, seed, [], [], foreign_keys=bool(seed % 2), turn=0)
    for position, sql in enumerate(texts):
        statement = Statement(sql, counters=None if position else Counters(3, 4, 5))
        transaction.statements.append(statement)
        tried = member.query(Continue(0.0, seed, position, statement))
        if tried == NeedsTry():
            tried = member.query(Try(transaction))
        transaction.expected.append(Expected(tried.digest, None, tried.time))
        if isinstance(tried.result, Failure) and tried.result.ends_transaction:
            break
    return transaction


LEAVE_STATE_IN_THE_CONNECTION = [
    "SAVEPOINT a",
    "ROLLBACK TO a",
    "RELEASE a",
    "PRAGMA defer_foreign_keys = 1",
    "INSERT INTO item (person_id, name) VALUES (99, 'of nobody')",
    "INSERT OR ROLLBACK INTO person (name) VALUES ('ann')",
    "INSERT OR FAIL INTO person (name) VALUES (random()), ('ann')",
    "INSERT INTO item (name) VALUES ('one'), ('two') RETURNING changes(), total_changes(), last_insert_rowid()",
    "INSERT INTO text_search VALUES (hex(randomblob(3)) || ' data_version dog')",
    "SELECT rank FROM text_search('dog') ORDER BY rank",
    "INSERT INTO places VALUES (NULL, 1, 2, 3, 4)",
]


@pytest.mark.parametrize("seed", [0, *(pytest.param(seed, marks=pytest.mark.heavy) for seed in range(1, 40))])
def test_committing_an_open_trial_equals_running_it_again(seed: int) -> None:
    """The member that has tried a transaction skips its statements at the commit. The other one is often restored."""
    rng = random.Random(seed)
    statements = [*ACCEPTED, *REFUSED, *SCHEMA_CHANGES, *LEAVE_STATE_IN_THE_CONNECTION * 20]
    serving, restored = Member(*SCHEMA, *PEOPLE), Member(*SCHEMA, *PEOPLE)
    commits = 0
    for number in range(60):
        if rng.random() < 0.3:
            restored = restored.restored()
        commit = Commit(try_all(serving, number, rng.choices(statements, k=rng.randint(1, 6))))
        if rng.random() < 0.75:
            applied = apply(restored, commit)
            assert apply(serving, commit) == applied, commit
            commits += isinstance(applied.reply, Committed)
    assert commits > 20
    for table in TABLES:
        assert serving.read(f"SELECT * FROM {table}") == restored.read(f"SELECT * FROM {table}")


def test_a_text_that_names_a_pragma_of_fts5_is_accepted_by_every_member() -> None:
    """FTS5 prepares the pragma once for each connection. A command of 1.0 is refused as it was."""
    member = Member("CREATE VIRTUAL TABLE f USING fts5(a)", "INSERT INTO f VALUES ('')", "INSERT INTO f VALUES ('')")
    insert = Statement("INSERT INTO f VALUES ('data_version')")
    assert isinstance(member.restored().execute(insert), Failure)
    for each in (member.restored(), member):
        assert apply(each, Execute([insert], turn=0)).reply.row_count == 1
    assert member.read("SELECT count(*) FROM f WHERE a = 'data_version'").rows == [(1,)]
    for sql in ("PRAGMA data_version", "PRAGMA main.data_version", "SELECT * FROM pragma_data_version"):
        assert "refused" in apply(member, Execute([Statement(sql)], turn=0)).reply.message


def test_changes_in_a_trigger_does_not_show_an_earlier_transaction() -> None:
    """After a trigger, SQLite goes back to the count from before the statement, which may be that of a trial."""
    member = Member(
        "CREATE TABLE t (a)",
        "CREATE TABLE log (n)",
        "CREATE TRIGGER g AFTER INSERT ON t BEGIN"
        " INSERT INTO log VALUES (changes()); INSERT INTO log VALUES (changes()); END",
    )
    member.begin("INSERT INTO log VALUES (1), (2), (3)")
    for each in (member.restored(), member):
        apply(each, Execute([Statement("INSERT INTO t VALUES (1), (2)")], turn=0))
        assert each.read("SELECT n FROM log").rows == [(0,), (1,), (0,), (1,)]


def test_a_statement_takes_its_seed_from_the_rng_of_a_subclass():
    """The log of such a class has to give the same rows in a replay."""

    class Fixed(SqliteStateMachine):
        rng = property(lambda _: random.Random(7))

    member = Member("CREATE TABLE t (x)", *["INSERT INTO t VALUES (random())"] * 2, cls=Fixed)
    assert member.read("SELECT x FROM t").rows == [(6800432246671009602,)] * 2
