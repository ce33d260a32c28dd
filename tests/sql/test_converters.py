"""Parameters and values are converted as by the module `sqlite3`."""

import sqlite3
from contextlib import closing
from decimal import Decimal
from functools import partial

import pytest

from octopii import sql
from tests.sql.locking_connections import cluster, connect  # noqa: F401

# ruff: noqa: F811  (the fixtures)


@pytest.mark.parametrize("text_factory", [str, bytes, lambda data: data.decode().upper()])
@pytest.mark.parametrize("detect_types", range(4))
def test_values_and_names_are_those_of_sqlite3(connect, monkeypatch, detect_types, text_factory):
    """A type in the name comes before the declared one, and that before `text_factory`."""
    monkeypatch.setitem(sqlite3.converters, "MONEY", lambda data: Decimal(data.decode()))
    monkeypatch.setitem(sqlite3.converters, "SIZE", len)

    def run(connect):
        with closing(connect(detect_types=detect_types)) as db:
            db.text_factory, db.row_factory = text_factory, sqlite3.Row
            db.execute("CREATE TABLE u (price Money(8, 2), note TEXT)")
            db.execute("INSERT INTO u VALUES (1.25, 'é'), (0, ''), (NULL, x'ff'), ('', NULL)")
            cursor = db.execute('SELECT *, price AS "a [size]", price AS "b[unknown]", note AS "c [size]" FROM u')
            return [each[0] for each in cursor.description], repr([dict(row) for row in cursor])

    assert run(connect) == run(partial(sqlite3.connect, ":memory:"))


def test_a_mapping_may_have_other_values_than_parameters(connect):
    """For example `vars` of an object. Only a value that the statement names has to be of a supported type."""
    values = {"n": 1, "t": [], "big": 2**70, 3: 4}
    assert connect().execute("SELECT :n, count(*) FROM t", values).fetchall() == [(1, 0)]
    assert connect(autocommit=True).executemany("INSERT INTO t (n) VALUES (@n)", [values]).rowcount == 1
    with pytest.raises(sqlite3.ProgrammingError, match="parameter t: type 'list'"):
        connect().execute("SELECT :t", values)


@pytest.mark.parametrize("name", ["Row", "PARSE_COLNAMES", "PARSE_DECLTYPES", "register_adapter", "register_converter"])
def test_the_module_has_the_names_for_conversions(name):
    """So `from octopii import sql as sqlite3` works."""
    assert getattr(sql, name) is getattr(sqlite3, name)
