"""The error for a stored text that is not UTF-8 names a remedy that works."""

import sqlite3

import pytest

from octopii.version import INVALID_TEXT_VERSION
from tests.sql.locking_connections import cluster, connect  # noqa: F401
from tests.sql.member import Member
from tests.sql.tables.ledger import Ledger

# ruff: noqa: F811  (the fixtures)

LATIN_1 = "José".encode("latin-1")
REMEDY = r"not valid UTF-8.*CAST\(\.\.\. AS BLOB\)"


@pytest.mark.parametrize("autocommit", [True, False])
def test_connection_reads_the_text_as_a_blob(connect, autocommit):
    """`text_factory` does not help, because the node decodes the text."""
    connect(autocommit=True).execute("INSERT INTO t (n) VALUES (CAST(? AS TEXT))", [LATIN_1])
    db = connect(autocommit=autocommit)
    db.text_factory = bytes
    with pytest.raises(sqlite3.OperationalError, match=REMEDY):
        db.execute("SELECT n FROM t")
    db.rollback()
    assert db.execute("SELECT CAST(n AS BLOB) FROM t").fetchall() == [(LATIN_1,)]
    db.rollback()


def test_class_with_tables_reads_the_text_as_a_blob():
    """Its commands and queries get the same error."""
    ledger = Ledger()
    ledger.db.execute("INSERT INTO entry VALUES (1, CAST(? AS TEXT))", [LATIN_1])
    with pytest.raises(sqlite3.OperationalError, match=REMEDY):
        ledger.select("SELECT value FROM entry WHERE id = 1")
    with pytest.raises(sqlite3.OperationalError, match=REMEDY):
        ledger.attempt("DELETE FROM entry WHERE id = 1 RETURNING value", [])
    assert ledger.select("SELECT CAST(value AS BLOB) FROM entry WHERE id = 1") == repr([(LATIN_1,)])


def test_older_cluster_version_keeps_its_text():
    """The text is part of a result that members compare."""
    member = Member()
    member.environment.cluster_version = INVALID_TEXT_VERSION - 1
    assert member.execute("SELECT CAST(x'ff' AS TEXT)").message == (
        "a text is not valid UTF-8: 'utf-8' codec can't decode byte 0xff in position 0: invalid start byte"
    )
