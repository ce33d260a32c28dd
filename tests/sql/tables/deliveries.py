"""A workload for `depot.py`, and how a depot has to agree with itself and with what its callers were told."""

from collections import Counter

import msgspec

from octopii import ApplyFailed, CommandError
from octopii.sim import Query, Workload
from octopii.sql.flags import encode_flags
from octopii.sql.messages import Execute, Read, Statement, Transaction, Try, decode_reply, encode
from tests.sql.tables.depot import FAILURES, SHELVES, VISIT, Depot

FLAGS = ((), (), ("recursive_triggers",), ("case_sensitive_like",))
"""A client's flags stay on the connection that the next command uses."""

TRIED = (
    "INSERT INTO parcel (name) VALUES ('tried')",
    "DELETE FROM search",
    "UPDATE parcel SET luck = random()",
    "PRAGMA defer_foreign_keys = ON",
)
"""A client tries these on one member, and never commits them."""


class Deliveries(Workload):
    """Calls of the class, and statements of SQL clients. Each write has names of its own."""

    def __init__(self):
        self._count = 0
        self._failures = {}  # by typed command: how each of its parcels fails
        self._visits = {}  # the name of each client's row, by command

    def _new_name(self):
        self._count += 1
        return f"n{self._count}"

    def command(self, rng):
        kind = rng.choice(("store", "store", "store each", "clear", "visit"))
        if kind == "visit":
            name = self._new_name()
            insert = Statement(encode_flags(rng.choice(FLAGS)) + VISIT, [[name]])
            command = encode(Execute([insert], foreign_keys=rng.random() < 0.5))
            self._visits[command] = name
            return command

        count = {"store": 1, "store each": 3, "clear": 0}[kind]
        failures = {self._new_name(): rng.choice(("",) * 12 + ("raise",) * 2 + FAILURES) for _ in range(count)}
        if kind == "store":
            command = Depot.store.encode(*next(iter(failures.items())))
        elif kind == "store each":
            command = Depot.store_each.encode(failures)
        else:
            command = Depot.clear_shelves.encode(rng.sample(range(SHELVES), 2))
        self._failures[command] = failures
        return command

    def query(self, rng):
        if not self._count:  # the simulator observes the first query, so its result must not depend on the time
            return Depot.count.encode()
        kind = rng.choice(("find", "read", "try"))
        flags = encode_flags(rng.choice(FLAGS))
        if kind == "find":
            return Depot.find.encode(f"n{rng.randint(0, self._count)}")
        if kind == "read":
            return encode(Read(Statement(flags + "SELECT count(*) FROM parcel")))
        return encode(Try(Transaction(1e9, rng.getrandbits(63), [Statement(flags + rng.choice(TRIED))], [])))

    def check_states(self, states):
        found = [contents_of(each) for each in states]
        assert all(each == found[0] for each in found)
        check_contents(found[0])

    def check_history(self, history, states):
        writes = [each for each in history if not isinstance(each.request, Query) and each.returned is not None]
        self.check_results(contents_of(states[0]), [(each.request, each.result) for each in writes])

    def check_results(self, contents, results):
        """Check that each command has the result that its failures call for, and exactly the effect in that result."""
        visits = {row[0]: tuple(row) for row in contents.rows["visit"]}
        for command, result in results:
            if command in self._visits:
                assert decode_reply(result).rows == [visits.get(self._visits[command])]
                continue
            failures = self._failures[command]
            stored = [contents.parcels[name] for name in failures if name in contents.parcels]
            if _must_fail(failures):
                assert isinstance(result, CommandError | ApplyFailed), failures
                assert not stored, failures
            else:
                assert isinstance(result, bytes), (failures, result)
                assert Depot.store.decode(result) == stored
                assert [name for _, name, *_ in stored] == [name for name in failures if not failures[name]]


def _must_fail(failures):
    caught = {"", "raise"} if len(failures) > 1 else {""}
    return not caught.issuperset(failures.values())


def contents_of(state_machine, prefix=b""):
    return Depot.contents.decode(state_machine.query(prefix + Depot.contents.encode()))


def check_contents(contents):
    """Check that the fields and all tables have the same parcels, shelves and stocktakings."""
    rows = contents.rows
    assert [tuple(row[:5]) for row in rows["parcel"]] == list(contents.parcels.values())
    assert len(rows["parcel"]) == contents.stored
    assert rows["label"] == rows["search"] == list(contents.labels.values()) == [[name] for name in contents.parcels]
    assert {row[5]: row[1] for row in rows["parcel"] if row[5] is not None} == contents.shelves
    assert [(parcels, luck) for _, parcels, luck, _ in rows["stocktaking"]] == contents.stocktakings
    counted = Counter(row[6] for row in rows["parcel"] if row[6] is not None)
    assert counted == {number: parcels for number, parcels, *_ in rows["stocktaking"]}
    assert [row[1] for row in rows["parcel"] if row[6] is None] == list(contents.due)
    assert rows["visit"][0] == ["opening", 0, 0]


def job_keys(contents):
    """Return the keys of the jobs that belong to these contents: one for each parcel and each stocktaking."""
    return sorted([*contents.parcels, *(f"stocktaking {number}" for number, *_ in contents.rows["stocktaking"])])


def check_jobs(contents, applier):
    """Check that a simulated member has exactly these jobs."""
    jobs = applier.state.built_in.jobs.index.jobs.values()
    assert sorted(msgspec.msgpack.decode(each.arguments)["name"] for each in jobs) == job_keys(contents)
