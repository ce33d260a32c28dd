"""Each error of SQLite is either a result, or a fault of its host."""

from contextlib import closing
from functools import partial

import apsw
import pytest

from octopii.sql.engine.database import Database
from octopii.sql.engine.result_codes import check_is_result
from octopii.sql.messages import Execute, Statement, decode_reply, encode
from octopii.version import CLUSTER_VERSION
from tests.sql.member import Member

RESULTS = """
    ABORT AUTH AUTH_USER INTERRUPT LOCKED LOCKED_VTAB MISMATCH MISUSE RANGE READONLY TOOBIG
    CONSTRAINT CONSTRAINT_CHECK CONSTRAINT_COMMITHOOK CONSTRAINT_DATATYPE CONSTRAINT_FOREIGNKEY CONSTRAINT_FUNCTION
    CONSTRAINT_NOTNULL CONSTRAINT_PINNED CONSTRAINT_PRIMARYKEY CONSTRAINT_ROWID CONSTRAINT_TRIGGER CONSTRAINT_UNIQUE
    CONSTRAINT_VTAB ERROR ERROR_KEY ERROR_MISSING_COLLSEQ ERROR_RESERVESIZE ERROR_RETRY ERROR_SNAPSHOT ERROR_UNABLE
"""
FAULTS = """
    ABORT_ROLLBACK CORRUPT CORRUPT_INDEX CORRUPT_SEQUENCE EMPTY FORMAT FULL INTERNAL LOCKED_SHAREDCACHE MOVED NOLFS
    CORRUPT_VTAB NOMEM NOTADB NOTFOUND PERM PROTOCOL SCHEMA
"""
FAULT_FAMILIES = ("BUSY", "CANTOPEN", "IOERR", "READONLY_")
NO_ERRORS = ("OK", "ROW", "DONE", "NOTICE", "WARNING")


def test_every_code_is_decided():
    """A new version of SQLite may bring another."""
    for code, full_name in (apsw.mapping_result_codes | apsw.mapping_extended_result_codes).items():
        if isinstance(code, str) or (name := full_name.removeprefix("SQLITE_")).startswith(NO_ERRORS):
            continue
        if name in RESULTS.split():
            check_is_result(code, name, CLUSTER_VERSION)
        else:
            assert name in FAULTS.split() or name.startswith(FAULT_FAMILIES)
            with pytest.raises(OSError, match=name):
                check_is_result(code, name, CLUSTER_VERSION)


def test_locked_r_tree_is_a_result_from_version_7_on():
    """Before that, a member of 1.5 halts at it, so no other may go on."""
    member = Member("CREATE VIRTUAL TABLE r USING rtree(id, low, high)", "INSERT INTO r VALUES (1, 1, 1), (2, 2, 2)")
    sql = "INSERT INTO r VALUES (3, 0, (SELECT high FROM r WHERE low > 0 LIMIT 1))"
    assert member.execute(sql).code == apsw.SQLITE_LOCKED_VTAB
    member.environment.cluster_version = 6
    with pytest.raises(OSError, match="LOCKED_VTAB"):
        member.execute(sql)


def test_file_that_cannot_be_written_is_a_fault(tmp_path, monkeypatch):
    """On a read-only file system, SQLite opens it for reading without an error."""
    path = str(tmp_path / "1.db")
    Database(path).close()
    monkeypatch.setattr(apsw, "Connection", partial(apsw.Connection, flags=apsw.SQLITE_OPEN_READONLY))
    with pytest.raises(OSError, match="can only read"):
        Database(path)


def test_damaged_r_tree_is_a_fault():
    """SQLite has the same code for a full-text index that does not fit its external table."""
    member = Member("CREATE VIRTUAL TABLE r USING rtree(id, low, lifts)", "INSERT INTO r VALUES (1, 1, 1)")
    with closing(apsw.Connection(member.state_machine._octopii_file.path)) as disk:
        disk.execute("UPDATE r_node SET data = CAST(x'ffffffff' || substr(data, 5) AS BLOB)")
    with pytest.raises(OSError, match="CORRUPT_VTAB"):
        member.execute("INSERT INTO r VALUES (2, 2, 2)")


@pytest.mark.parametrize("committed", [0, 2])
def test_wrong_delete_from_a_contentless_index_is_a_result(committed):
    """That also holds in the transaction that creates the index."""
    statements = [
        "CREATE VIRTUAL TABLE f USING fts5(a, CONTENT = '')",
        "INSERT INTO f (rowid, a) VALUES (1, 'ant')",
        *["INSERT INTO f (f, rowid, a) VALUES ('delete', 1, 'ant')"] * 2,
    ]
    assert Member(*statements[:committed]).execute(*statements[committed:]).code == apsw.SQLITE_CORRUPT_VTAB


def test_search_of_rows_that_its_statement_deletes_is_a_result():
    """SQLite reports corruption, although this full-text table is an ordinary and sound one."""
    member = Member(
        "CREATE VIRTUAL TABLE f USING fts5(a)",
        "INSERT INTO f VALUES ('ant'), ('ant'), ('ant')",
        "CREATE TABLE t (a UNIQUE)",
        "INSERT INTO t VALUES (1)",
        "CREATE TRIGGER g AFTER UPDATE ON t BEGIN DELETE FROM f WHERE rowid = new.a + 1; END",
    )
    sql = "INSERT INTO t SELECT rowid + 0 * length(a) FROM f('ant') ORDER BY rank ON CONFLICT DO UPDATE SET a = a"
    applied = decode_reply(member.state_machine.apply(encode(Execute([Statement(sql)], turn=0))))
    assert applied.reply.code == apsw.SQLITE_CORRUPT_VTAB
