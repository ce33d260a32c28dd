"""Runs the same random transactions on three members and on plain SQLite, and asserts that all agree.

leader      also runs trials, rollbacks, reads and quick statements
follower    gets only the commands
restarted   gets only the commands, and is restored from its snapshot at random
plain       has a new connection for each transaction, so it remembers nothing

An error that would halt a member is an `OSError`, which nothing here catches.
"""

import random
from collections import Counter
from contextlib import closing

import apsw

from octopii.machine_api.quick import query_quickly
from octopii.sql import pages, uploads
from octopii.sql.client.open_transaction import OpenTransaction
from octopii.sql.engine import budget, database, quick, reads, recursion
from octopii.sql.flags import FLAGS, LIKE_FLAG, QUERY_ONLY, encode_flags, split_flags
from octopii.sql.messages import (
    Applied,
    Commit,
    Committed,
    Continue,
    Counters,
    Execute,
    Failure,
    NeedsTry,
    Read,
    Result,
    Statement,
    Tried,
    Try,
    Upload,
    decode_reply,
    encode,
)
from tests.sql.differential import workloads
from tests.sql.differential.members import Turn, apply, create_member
from tests.sql.differential.workloads import COMMON, TOPICS, Special, draw_parameters

ACTIONS_PER_TOPIC = 8
"""So few at a time that each statement runs again while a connection has it cached."""


def lower_limits(monkeypatch):
    """Bring the limits within reach, and make statements quick soon, however busy the host is."""
    monkeypatch.setattr(database, "MAX_VALUE_BYTES", workloads.VALUE_BYTES)
    monkeypatch.setattr(database, "MAX_STEPS", workloads.STEPS)
    monkeypatch.setattr(budget, "MAX_WIDE_CHECKS", workloads.WIDE_CHECKS)
    monkeypatch.setattr(pages, "MAX_RESULT_BYTES", workloads.RESULT_BYTES)
    monkeypatch.setattr(reads, "QUICK_SECONDS", 1000.0)
    for name in ("MAX_SECONDS", "USUAL_SECONDS"):
        monkeypatch.setattr(quick, name, 1000.0)
    for name in ("FIRST_RUNS", "RUNS_AFTER_READ", "RUNS_AFTER_TRIAL"):
        monkeypatch.setattr(quick, name, 1)


class _PlainTransaction:
    def __init__(self, path, *, foreign_keys):
        self._flags = set()
        self.connection = apsw.Connection(path, statementcachesize=0)
        self.connection.limit(apsw.SQLITE_LIMIT_LENGTH, workloads.VALUE_BYTES)
        self.connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 1)
        # With this hook, which members have, ANALYZE makes FTS3 write its buffered terms. fts4aux sees only those.
        self.connection.preupdate_hook(lambda _: None)
        settings = f"PRAGMA synchronous=off; PRAGMA journal_mode=memory; PRAGMA foreign_keys={foreign_keys}"
        self.connection.execute(f"{settings}; BEGIN IMMEDIATE").fetchall()

    def close(self):
        self.connection.close(True)

    def run(self, statement):
        """Return the rows, or the code of the error."""
        flags, text = split_flags(statement.sql)
        for name in flags ^ self._flags:
            self.connection.execute(f"PRAGMA {name}={name in flags}")
        self._flags = flags
        # Older versions of SQLite keep the rows that a statement has written before it reaches this limit.
        depth = recursion.MAX_RECURSION_DEPTH if "recursive_triggers" in flags else 1000
        self.connection.limit(apsw.SQLITE_LIMIT_TRIGGER_DEPTH, depth)
        try:
            rows = [self.connection.execute(text, each).fetchall() for each in statement.parameters]
        except apsw.Error as error:
            return error.extendedresult
        return rows[0] if len(rows) == 1 else []

    def follow(self, sql, statement, result):
        """Run a statement that has had this result on a member."""
        if not isinstance(sql, Special):
            assert repr(_outcome(result)) == repr(self.run(statement)), f"plain SQLite differs: {result!r:.300}"
        elif isinstance(result, Result) and result.row_count > 0:
            self.run(statement)


def _outcome(result):
    return result.code if isinstance(result, Failure) else result.rows


def _dump(path, *, with_internals):
    """The internals are how virtual tables store an index, and the statistics, which count those rows too."""
    with closing(apsw.Connection(path)) as connection:
        kinds = ("table", "shadow") if with_internals else ("table",)
        names = [row[1] for row in connection.execute("PRAGMA main.table_list") if row[2] in kinds]
        left_out = "sqlite_schema" if with_internals else ("sqlite_schema", "sqlite_stat")
        queries = [f"SELECT * FROM {name}" for name in names if not name.startswith(left_out)]
        queries += ["SELECT sql FROM sqlite_schema", "PRAGMA user_version", "PRAGMA application_id"]
        return {sql: encode(connection.execute(sql).fetchall()) for sql in queries}


class Comparison:
    """One run. It prints each step, so the output of a failed test shows how it got there."""

    def __init__(self, directory, seed, topics, *, has_new_flags=True):
        self._rng = random.Random(f"{seed} {topics}")
        self._topics = [TOPICS[name] for name in topics]
        self._plain_path = str(directory / f"plain-{seed}.db")
        self._turn = Turn()
        self._members = [create_member(self._turn) for _ in range(3)]
        self._leader, _, self._restarted = self._members
        self._foreign_keys = False
        self._flags = set()
        self._flag_rate = max(topic.flag_rate for topic in self._topics) if has_new_flags else 0
        self.counts = Counter()
        self.log = []
        """Each command, after the lease that held the turn."""
        definitions = dict.fromkeys(sql for topic in self._topics for sql in topic.schema)  # topics may share a table
        schema = [Statement(sql) for sql in definitions]
        assert isinstance(self._apply(Execute(schema, turn=0)), Result)
        with closing(apsw.Connection(self._plain_path)) as plain:
            plain.execute(";".join(["PRAGMA synchronous=off", *definitions]))

    def run(self, transactions):
        """Choose some actions of each topic, run transactions of them, and compare all rows."""
        rng = self._rng
        actions = rng.sample(COMMON, 3)
        for topic in self._topics:
            actions += rng.sample(topic.actions, min(len(topic.actions), ACTIONS_PER_TOPIC))
        for _ in range(transactions):
            chosen = rng.choices(actions, k=rng.randint(1, 6))
            self.run_transaction([sql for each in chosen for sql in (each if isinstance(each, tuple) else [each])])
        self.compare_rows()

    def run_transaction(self, texts):
        """Run statements in one of the ways in which a client can."""
        rng = self._rng
        self._turn.lease += 1
        self._foreign_keys = rng.random() < 0.85
        self._flags = self._flags | {LIKE_FLAG} if rng.random() < 0.04 else self._flags - {LIKE_FLAG}
        turn = rng.choices([self._turn.lease, 0, None], [6, 3, 1])[0]  # locking, optimistic, and release 1.0
        print(f"BEGIN with turn={turn}, foreign_keys={self._foreign_keys}")
        with self._begin_plain() as plain:
            if rng.random() < max(topic.autocommit_rate for topic in self._topics):
                self._execute(texts[0], turn, plain)
            else:
                self._try_and_end(texts, turn, plain)
        for sql in texts:
            if sql.startswith("SELECT") and rng.random() < 0.5:
                self.read(sql)

    def read(self, sql):
        """Run a statement outside of a transaction."""
        statement = self._draw(sql, is_first=True)
        print("  as a read")
        with self._begin_plain() as plain:
            plain.connection.config(apsw.SQLITE_DBCONFIG_ENABLE_QPSG, 0)  # the plan of a read may use its values
            plain.follow(sql, statement, self._query(Read(statement)))

    def compare_rows(self):
        """Compare what is committed."""
        paths = [member.state_machine._octopii_file.path for member in self._members]
        leader, follower, restarted = (_dump(path, with_internals=True) for path in paths)
        assert leader == follower == restarted, "the rows differ"
        for sql, rows in _dump(self._plain_path, with_internals=False).items():
            assert rows == leader[sql], f"plain SQLite differs in {sql}: {rows!r:.300}, not {leader[sql]!r:.300}"

    def _begin_plain(self):
        return closing(_PlainTransaction(self._plain_path, foreign_keys=self._foreign_keys))

    def _draw(self, sql, *, is_first):
        rng = self._rng
        is_many = sql.startswith("INSERT") and rng.random() < 0.1
        parameters = [draw_parameters(rng, sql) for _ in range(3 if is_many else 1)]
        counters = Counters(*rng.choices(range(3), k=3)) if is_first else None
        # Seldom, because a change makes SQLite compile its cached statements again.
        self._flags ^= {name for name in FLAGS if name != LIKE_FLAG and rng.random() < self._flag_rate}
        if not sql.startswith(("INSERT", "REPLACE", "UPDATE", "DELETE", "ALTER")) or rng.random() < 0.5:
            self._flags.discard(QUERY_ONLY)  # plain SQLite would also refuse to write what FTS5 has buffered
        print(f"{sql:.200} {parameters!r:.100} {counters or ''} {sorted(self._flags)}")
        return Statement(encode_flags(self._flags) + sql, parameters, isinstance(sql, Special), counters)

    def _execute(self, sql, turn, plain):
        statement = self._draw(sql, is_first=True)
        result = self._apply(Execute([statement], self._foreign_keys, turn, has_budget=turn is not None))
        if result == NeedsTry():
            self.counts["NeedsTry"] += 1
            self._try_and_end([sql], turn, plain)
            return
        if isinstance(sql, Special):
            plain.follow(sql, statement, result)
            plain.run(Statement("COMMIT"))
            return
        expected = plain.run(statement)
        if isinstance(expected, list):
            expected = plain.run(Statement("COMMIT")) or expected
        assert repr(_outcome(result)) == repr(expected), f"plain SQLite differs: {result!r:.300}"

    def _try_and_end(self, texts, turn, plain):
        transaction = OpenTransaction(takes_turn=bool(turn))
        transaction.seed = self._turn.lease
        for sql in texts:
            statement = self._draw(sql, is_first=not transaction.position)
            result = self._try(transaction, turn, statement)
            plain.follow(sql, statement, result)
            if isinstance(result, Failure) and result.ends_transaction:
                return
            if turn and self._rng.random() < 0.03:
                self._upload(transaction, turn)
        if self._rng.random() < 0.3:
            print("ROLLBACK")
            return
        reply = self._apply(Commit(transaction.message(self._foreign_keys, turn)))
        assert isinstance(reply, Committed | Failure), f"{reply} without another writer"
        assert getattr(reply, "code", []) == plain.run(Statement("COMMIT")), f"plain SQLite differs: {reply}"

    def _try(self, transaction, turn, statement):
        reply = NeedsTry()
        if transaction.position and self._rng.random() < 0.95:
            reply = self._query(Continue(transaction.time, transaction.seed, transaction.position, statement))
        if reply == NeedsTry():
            reply = self._query(Try(transaction.message(self._foreign_keys, turn, [statement])))
        assert isinstance(reply, Tried), f"{reply} without another writer"
        print(f"  {reply.result!r:.200}")
        transaction.add([statement], reply)
        self.counts[type(reply.result).__name__] += 1
        return reply.result

    def _upload(self, transaction, turn):
        data = uploads.encode_block(transaction.take_block())
        part = Upload(transaction.seed, self._foreign_keys, transaction.uploaded_bytes, data, turn)
        assert self._apply(part) == Result()
        transaction.uploaded_bytes += len(data)

    def _query(self, query):
        if (reply := query_quickly(self._leader.state_machine, encode(query))) is None:
            return self._leader.query(query)
        print("  quickly")
        self.counts[f"quick {type(query).__name__}"] += 1
        return decode_reply(reply)

    def _apply(self, command):
        if self._rng.random() < 0.25:
            print("restore")
            self._restarted.restart()
        print(type(command).__name__)
        self.counts[type(command).__name__] += 1
        self.log.append((self._turn.lease, encode(command)))
        replies, hashes = zip(*(apply(member, encode(command)) for member in self._members), strict=True)
        assert len(set(replies)) == 1, f"the results differ: {[f'{decode_reply(each)!r:.300}' for each in replies]}"
        assert len(set(hashes)) == 1, f"the hashes of rows differ: {hashes}"
        reply = decode_reply(replies[0])
        return reply.reply if isinstance(reply, Applied) else reply
