"""The functions of `DjangoSqlite` give what Django's own give on SQLite, and no argument harms a member."""

import itertools
import sqlite3
import tracemalloc
import uuid
from contextlib import closing
from importlib import resources

import pytest
from django.db.backends.sqlite3._functions import register

from octopii.django import DjangoSqlite
from octopii.sql.engine import mathematics
from octopii.sql.messages import Failure
from tests.sql.member import Member

MOMENTS = [None, "x", "0999-03-04 05:06:07", "2021-01-03 23:59:59.000010", "2021-03-28 01:30:00", "2021-11-07 06:30:00"]
DATES, TIMES = [None, "2020-02-29", "2024-12-30"], [None, "00:00:00", "23:59:58.500000"]
ZONES = [(None, None), *((each, "UTC") for each in ("UTC", "Europe/Berlin", "UTC-03:30", "+05:00"))]
ZONES += [("America/New_York", "Asia/Tokyo")]
STORED = [(moment, *zones) for moment in MOMENTS for zones in ZONES]
DATE_PARTS, TIME_PARTS = ["year", "quarter", "month", "week", "day"], ["hour", "minute", "second"]
EXTRACTED = [*DATE_PARTS, "iso_year", "week_day", "iso_week_day"]
TEXTS, LENGTHS = [None, "", "Grüße"], [None, -2, 0, 3, 12]


def each_part(parts, rows):
    """Return each row with each part before it."""
    return [(part, *row) for part in parts for row in rows]


def product(*lists):
    """Return all combinations."""
    return list(itertools.product(*lists))


ARGUMENTS = {
    "django_date_extract": product(EXTRACTED, DATES),
    "django_time_extract": product(TIME_PARTS, TIMES),
    "django_datetime_extract": each_part(EXTRACTED + TIME_PARTS, STORED),
    "django_date_trunc": each_part(DATE_PARTS, STORED + product(DATES, [None], [None])),
    "django_time_trunc": each_part(TIME_PARTS, STORED + product(TIMES, [None], [None])),
    "django_datetime_trunc": each_part(DATE_PARTS + TIME_PARTS, STORED),
    "django_datetime_cast_date": STORED,
    "django_datetime_cast_time": STORED,
    "django_time_diff": product(TIMES, TIMES),
    "django_timestamp_diff": product(DATES, DATES) + product(MOMENTS[2:], MOMENTS[2:]),
    "django_format_dtdelta": product("+-", MOMENTS + DATES, [None, 1, -(10**11)]) + product("*/", [7], [2, 0.5, None]),
    **dict.fromkeys(("lpad", "rpad"), product(TEXTS, LENGTHS, TEXTS)),
    **dict.fromkeys(("reverse", "md5", "sha1", "sha224", "sha256", "sha384", "sha512"), product(TEXTS)),
    "repeat": product(TEXTS, LENGTHS),
    "bitxor": product(LENGTHS, LENGTHS),
}


@pytest.fixture
def django_sqlite():
    with closing(sqlite3.connect(":memory:")) as connection:
        register(connection)
        yield connection


def test_functions_agree_with_those_of_django(django_sqlite):
    """The arguments have summer time, offsets, the ends of years, NULL and texts that are no dates."""
    functions = {each.name: each for each in DjangoSqlite.sql_functions}
    for name, rows in ARGUMENTS.items():
        for row in rows:
            (expected,) = django_sqlite.execute(f"SELECT {name}({','.join('?' * len(row))})", row).fetchone()
            assert functions[name].function(*row) == expected, (name, row)


def test_no_function_of_django_is_missing(django_sqlite):
    """A new release of Django may add one."""
    theirs = django_sqlite.execute("SELECT lower(name), narg FROM pragma_function_list WHERE NOT builtin").fetchall()
    with closing(sqlite3.connect(":memory:")) as plain:
        of_sqlite = plain.execute("SELECT name, narg FROM pragma_function_list WHERE NOT builtin").fetchall()
    ours = Member(cls=DjangoSqlite).read("SELECT name, narg FROM pragma_function_list").rows
    assert len(set(theirs) - set(of_sqlite)) > 25
    assert set(theirs) - set(of_sqlite) - set(ours) == set()


def test_aggregates_and_random_values():
    """Aggregates skip NULL. Random values come from the log, so two members agree on them."""
    text = (
        "SELECT var_pop(column1), stddev_samp(column1), bit_xor(column1), var_samp(7 / (column1 = 1)), cot(1),"
        " rand(), uuidv4(), uuidv7() FROM (VALUES (1), (3), (5), (NULL))"
    )
    one, other = (Member(cls=DjangoSqlite).execute(text).rows[0] for _ in range(2))
    assert one == other
    assert one[:5] == (8 / 3, 2, 7, None, 0.6420926159343306)
    assert [uuid.UUID(each).version for each in one[6:]] == [4, 7]
    assert int(one[7][:12], 16) == 1_700_000_000_000


@pytest.mark.parametrize(
    ("call", "words"),
    [
        (f"repeat('ab', {10**15})", "MAX_TEXT_CHARACTERS"),
        (f"lpad('', {10**15}, 'a')", "MAX_TEXT_CHARACTERS"),
        ("django_datetime_cast_date('2020-01-01 00:00:00', 'Europe', 'UTC')", "no time zone 'Europe'"),
        ("django_date_extract('ctime', '2020-01-01')", "no part of a date"),
    ],
)
def test_a_bad_argument_fails_only_its_statement(call, words):
    """A `MemoryError`, or the `OSError` of reading a directory as a time zone, would stop every member."""
    reply = Member(cls=DjangoSqlite).execute(f"SELECT {call}")
    assert isinstance(reply, Failure)
    assert words in reply.message


def test_reads_compute_as_writes_do(monkeypatch):
    """Otherwise `filter(x=Power("y", 2.5))` misses some of the rows that `update` has written."""
    monkeypatch.setattr(mathematics, "_compute", lambda *_: 7.0)  # unlike the C library of any host
    member = Member("CREATE TABLE t AS SELECT power(2, 2.5) AS x", cls=DjangoSqlite)
    assert member.read("SELECT x FROM t WHERE x = power(2, 2.5)").rows == [(7,)]


def test_a_node_keeps_the_time_zones_that_it_started_with(monkeypatch):
    """An upgrade of `tzdata` replaces the files while the node still counts as the old program."""
    member = Member(cls=DjangoSqlite)
    monkeypatch.setattr(resources, "files", None)
    reply = member.execute("SELECT django_datetime_cast_time('2020-01-01 00:00:00', 'Asia/Kathmandu', 'UTC')")
    assert reply.rows == [("05:45:00",)]


def test_aggregates_do_not_keep_large_values():
    """The texts of a large table would exhaust the memory of every member."""
    member = Member(cls=DjangoSqlite)
    rows = "WITH n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n WHERE i < 100) SELECT {}(zeroblob(100000)) FROM n"
    tracemalloc.start()
    try:
        replies = [member.execute(rows.format(name)) for name in ("any_value", "bit_or", "var_pop")]
        _, peak = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert [isinstance(each, Failure) for each in replies] == [False, True, True]
    assert peak < 5_000_000


def test_the_variance_of_large_integers():
    """It is a whole number of more than 64 bits."""
    assert Member(cls=DjangoSqlite).read(f"SELECT var_pop(column1) FROM (VALUES (0), ({10**10}))").rows == [(2.5e19,)]
