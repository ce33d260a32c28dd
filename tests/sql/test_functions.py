"""Functions in Python: those of a subclass, `REGEXP`, and the mathematical ones."""

import itertools
import math
import random
import sqlite3
from importlib import metadata

import apsw
import pytest

from octopii import sql
from octopii.program import describe_program
from octopii.sql.engine import calls, database, mathematics, patterns
from octopii.sql.engine.mathematics import MATHEMATICAL_FUNCTIONS
from octopii.sql.messages import Execute, Failure, Statement, decode_reply, encode
from tests.sql.member import Member


class Longest:
    text = None

    def step(self, text):
        self.text = max(self.text or "", text, key=len)

    def finalize(self):
        return self.text


def fail(name):
    errors = {"key": KeyError(object()), "own": sqlite3.DataError("no such colour"), "memory": MemoryError()}
    raise errors[name]


class Library(sql.SqliteStateMachine):
    sql_functions = [
        sql.Function("slug", lambda text: text.lower().replace(" ", "-"), arguments=1),
        sql.Function("ticket", lambda context: f"{context.now():.0f}-{context.rng.random()}", takes_context=True),
        sql.Function("fail", fail),
        sql.Function("odd", lambda number: [2**63, {}][number]),
        sql.Aggregate("longest", Longest, arguments=1),
    ]
    sql_libraries = ["xxhash"]


def library(*statements):
    """Return a member with the functions above."""
    return Member(*statements, cls=Library)


def test_functions_and_aggregates_work_in_reads_trials_and_commands():
    """They are on every connection of a member. An aggregate has an object for each group, also for one of no rows."""
    member = library("CREATE TABLE t (k, a)", "INSERT INTO t VALUES (1, 'A b'), (1, 'C'), (2, 'D')")
    for run in (member.read, member.begin, member.execute):
        assert run("SELECT slug(longest(a)) FROM t GROUP BY k").rows == [("a-b",), ("d",)]
        assert run("SELECT longest(a) FROM t WHERE 0").rows == [(None,)]
        assert "wrong number of arguments" in run("SELECT slug()").message
    assert "no such function" in Member().read("SELECT slug('A')").message


def test_a_schema_may_use_functions_also_after_a_restore():
    """Indexes, generated columns, checks and defaults call them. Time and random numbers are those of the log."""
    member = library(
        "CREATE TABLE t (a CHECK (a REGEXP '^[A-Z]'), b AS (slug(a)), c DEFAULT (ticket()))",
        "CREATE UNIQUE INDEX i ON t (slug(a))",
    )
    rows = []
    for each in (member.restored(), member):
        each.state_machine.clock.set(1_800_000_000, index=9)
        each.execute("INSERT INTO t (a) VALUES ('A b'), ('C')")
        assert "UNIQUE" in each.execute("INSERT INTO t (a) VALUES ('A B')").message
        assert "CHECK" in each.execute("INSERT INTO t (a) VALUES ('x')").message
        rows.append(each.read("SELECT b, c FROM t").rows)
    (slug, ticket), (_, other) = rows[0]
    assert rows[0] == rows[1]
    assert slug == "a-b"
    assert ticket != other
    assert ticket.startswith("1800000000-")
    assert "non-deterministic" in member.execute("CREATE INDEX j ON t (ticket())").message


@pytest.mark.parametrize(
    ("call", "message"),
    [
        ("fail('key')", "fail() raised KeyError"),
        ("fail('own')", "fail(): no such colour"),
        ("odd(0)", "odd() returned an integer of more than 64 bits"),
        ("odd(1)", "odd() returned a dict, not None, int, float, str or bytes"),
        ("longest(7)", "longest() raised TypeError"),
    ],
)
def test_an_exception_fails_only_its_statement(call, message):
    """The replicated error lacks the text of a foreign exception, which here has an address in memory."""
    member = library("CREATE TABLE t (a)")
    assert member.begin(f"INSERT INTO t SELECT 1 UNION ALL SELECT {call}") == Failure(apsw.SQLITE_ERROR, message)
    assert member.read(f"SELECT {call}").message.startswith(message)


def test_an_error_of_the_host_is_no_result():
    """Other members may have enough memory, so this one has to stop."""
    with pytest.raises(OSError, match=r"fail\(\) failed on this host"):
        library().execute("SELECT fail('memory')")


def test_calls_count_as_steps(monkeypatch):
    """Otherwise a statement within the limit could keep all members busy for many minutes."""
    monkeypatch.setattr(database, "MAX_STEPS", 1_000 * calls.STEPS_PER_CALL)
    text = "WITH n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < 2000) SELECT count({}(i || '')) FROM n"
    member = library()
    assert "MAX_STEPS" in member.execute(text.format("slug")).message
    assert member.execute(text.format("lower")).rows == [(2000,)]


def test_functions_wait_for_cluster_version_3():
    """Until then the errors are those of release 1.1, also for a statement that was tried before the upgrade."""
    member = library()
    environment = member.state_machine.clock.octopii_environment
    environment.cluster_version = 2
    for call, message in {
        "exp(0)": "exp() is refused",
        "1 REGEXP 1": "REGEXP is refused",
        "slug('A')": "no such",
    }.items():
        assert member.execute(f"SELECT {call}").message.startswith(message)
        assert member.begin(f"SELECT {call}").message.startswith(message)
    assert isinstance(member.read("SELECT slug('A')"), Failure)
    environment.cluster_version = 3
    for run in (member.read, member.begin, member.execute):
        assert run("SELECT exp(0), 1 REGEXP 1, slug('A')").rows == [(1.0, 1, "a")]


def test_versions_of_libraries_are_part_of_the_program():
    """So an upgrade of one of them is a deploy. A node does not start without them."""
    _python, libraries = describe_program(Library()).runtime
    for name in ("google-re2", "mpmath", "xxhash"):
        assert f"{name}{metadata.version(name)}" in libraries.replace("_", "")

    class Extended(Library):
        sql_libraries = ["msgspec"]

    assert "xxhash" in describe_program(Extended()).runtime[1]  # the functions of its base class still use it

    class Incomplete(sql.SqliteStateMachine):
        sql_libraries = ["absent"]

    with pytest.raises(ModuleNotFoundError, match="pip install absent"):
        describe_program(Incomplete())


def test_libraries_that_init_sets_are_a_part_of_the_program():
    """`sql_functions` can be set there too."""

    class Configured(sql.SqliteStateMachine):
        def __init__(self, libraries):
            self.sql_libraries = libraries

    assert "xxhash" in describe_program(Configured(["xxhash"])).runtime[1]
    with pytest.raises(TypeError, match="has to be a list"):
        describe_program(Configured("xxhash"))


def test_wrong_declarations_are_refused():
    """The error comes when the class is defined, and not when a member applies a command."""
    for name, function, arguments in [("a b", len, 1), ("RANDOM", len, 0), ("f", 1, 1), ("f", len, 128)]:
        with pytest.raises((TypeError, ValueError), match=name):
            sql.Function(name, function, arguments=arguments)
    for attributes in ({"sql_functions": {"f": len}}, {"sql_functions": [len]}, {"sql_libraries": "xxhash"}):
        with pytest.raises(TypeError, match="has to be a list"):
            type("Wrong", (sql.SqliteStateMachine,), attributes)


def select(member, text, *values):
    """Return the value or the error of an expression in a command."""
    reply = decode_reply(member.state_machine.apply(encode(Execute([Statement(f"SELECT {text}", [list(values)])]))))
    return reply.message if isinstance(reply, Failure) else reply.rows[0][0]


def test_regexp():
    """It searches, converts numbers, and does not backtrack: Python's `re` would need years for the last pattern."""
    member = Member()
    cases = [("Grüße", "(?i)Ü.e$", 1), ("ab", "^b", 0), (12, r"^\d2$", 1), (None, "a", None), ("a", None, None)]
    for text, pattern, expected in [*cases, ("a" * 100 + "!", "^(a+)+$", 0)]:
        assert select(member, "? REGEXP ?", text, pattern) == expected
    assert "syntax of RE2" in select(member, "'a' REGEXP '(?=a)'")
    assert "MAX_PATTERN_BYTES" in select(member, "'a' REGEXP ?", "a" * (patterns.MAX_PATTERN_BYTES + 1))
    assert "MAX_PATTERN_SIZE" in select(member, "'a' REGEXP ?", "[ab]{1000}" * 101)
    assert "MAX_MATCH_WORK" in select(member, "zeroblob(2000000) REGEXP 'a{1000}'")


def test_mathematical_functions_agree_with_sqlite():
    """Only the last digits differ, for ordinary numbers and for every kind of special argument."""
    rng, native = random.Random(1), apsw.Connection(":memory:")
    special = [None, b"1", "x", "", " 2.5e0 ", 0, -0.0, 1, -1, 3, -3, 0.5, 1e-300, 1e300, -1e300, math.inf, -math.inf]
    for each in MATHEMATICAL_FUNCTIONS:
        ordinary = [[rng.uniform(-2, 9) for _ in range(each.arguments)] for _ in range(20)]
        for values in (*itertools.product(special, repeat=each.arguments), *ordinary):
            expected = native.execute(f"SELECT {each.name}({','.join('?' * len(values))})", values).get
            found = each.function(*values)
            assert found == expected or found == pytest.approx(expected, rel=1e-14, abs=0), (each.name, values)


def test_mathematical_functions_are_rounded_correctly():
    """These digits are the same on every host, and exact results are exact."""
    member = Member()
    assert select(member, "sin(1e22)") == -0.8522008497671888
    assert select(member, "exp(1)") == sql.portable_math("exp", 1) == math.e
    with pytest.raises(ValueError, match="no function exp with 2 arguments"):
        sql.portable_math("exp", 1, 2)
    assert [select(member, text) for text in ("log(1000)", "log2(8)", "pow('2', 10)")] == [3, 3, 1024]


def test_a_logarithm_with_a_base_is_a_quotient_as_in_sqlite():
    """The exact one differs from SQLite's for most numbers, so a read would miss the rows that a write has computed."""
    member = Member()
    for base, x in [(5, 125), (10, 1000), (3, 7.5)]:
        assert select(member, "log(?, ?)", base, x) == select(member, "ln(?) / ln(?)", x, base)


@pytest.mark.parametrize(
    ("definition", "is_portable"),
    [
        ("CREATE INDEX i ON t (exp(a))", True),
        ('CREATE TABLE u (a, b AS ("EXP" /* e to the power of */ (a)))', True),
        ("CREATE TABLE log (a DEFAULT 'sin(1)' REFERENCES power(id)); CREATE INDEX i ON \"log\" (a)", False),
    ],
)
def test_reads_use_mpmath_if_the_schema_does(monkeypatch, definition, is_portable):
    """An index has to agree with its reads. A table with the name of a function is no reason to make them slow."""
    member = Member("CREATE TABLE t (a)", *definition.split(";"))
    monkeypatch.setattr(mathematics, "_compute", lambda *_: 7.0)
    assert member.read("SELECT ln(1)").rows == [(7 if is_portable else 0,)]


def test_looking_at_a_large_schema_counts_as_no_statement(monkeypatch):
    """A connection has no steps to spend before its first transaction."""
    monkeypatch.setattr(database, "STEPS_PER_CHECK", 100)
    member = Member(*(f"CREATE TABLE t{number} (a)" for number in range(30)))
    assert member.read("SELECT exp(0)").rows == [(1,)]
