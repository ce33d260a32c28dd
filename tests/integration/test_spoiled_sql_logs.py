"""Nodes of 1.4 come to differ in SQL, and the steps in "From 1.4" of docs/versions.md repair the cluster."""

import contextlib
import os

import pytest

from octopii import sql
from octopii.version import CLUSTER_VERSION
from tests.cli.processes import octopii
from tests.integration.rollouts import old_apsw, wait_for
from tests.integration.tills import Tills, open_tills
from tests.releases.commits import unpack_source
from tests.releases.history import require_history
from tests.support.waiting import wait_long

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

PRICE = 100
SCHEMA = """
    CREATE TABLE author (id INTEGER PRIMARY KEY);
    CREATE TABLE book (author REFERENCES author ON DELETE RESTRICT);
    CREATE TABLE build (output TEXT);
    INSERT INTO author VALUES (1);
    INSERT INTO build VALUES ('');
"""
INSERT = "INSERT INTO book VALUES (?)"


@contextlib.contextmanager
def cluster_of_1_4(directory, size):
    """Yield the nodes, and a connection to node 1, which leads. A node that starts again has the present release."""
    require_history("1.4")
    unpack_source("1.4", directory)
    variables = {"PYTHONPATH": os.pathsep.join([str(directory), old_apsw()])}
    with open_tills(directory / "nodes", size, variables, machine="till:SqlTill") as tills, tills.client() as client:
        client.transfer_leader(1)
        tills.variables = {"PYTHONPATH": old_apsw()}
        with contextlib.closing(sql.connect(client, transactions="locking", foreign_keys=True)) as db:
            db.executescript(SCHEMA)
            yield tills, db


def rows(tills, node, statement):
    with tills.client(node) as client:
        return sql.connect(client, autocommit=True).execute(statement).fetchall()


def exported_rows(tills, statement, *options):
    """Restore an export of the archive into a spare node, and read there."""
    backup = tills.directory / "exported"
    export = tills.replay(PRICE, "snapshot", "export", tills.archive, backup, *options)
    assert export.returncode == 0, export.stderr
    with Tills(tills.directory / "spare", 1, machine=tills.machine) as spare:
        spare.variables = tills.variables
        spare.serve([1], PRICE, "--restore", backup)
        return rows(spare, 1, statement)


def fail_after_deferring(db, statement, value):
    """Commit one book, beside a failing statement that has been compiled with deferred foreign keys."""
    db.execute("BEGIN")
    db.execute("PRAGMA defer_foreign_keys = ON")
    db.execute(statement, [value])
    db.rollback()
    with db:
        db.execute(INSERT, [1])
        with pytest.raises(sql.IntegrityError):
            db.execute(statement, [value])


def upgrade_with_the_state_of_the_leader(tills):
    for node in (2, 3):
        tills.wait_for_halt(node)
    for node in (2, 3):
        tills.serve([node], PRICE, "--accept-replay", "--on-divergence=resync")
    tills.serve([1], PRICE)
    for node in tills.servers:
        wait_for(lambda node=node: tills.status(node)["cluster_version"], CLUSTER_VERSION)
    for node in (2, 3):
        tills.serve([node], PRICE)


def test_refused_row_is_found_after_the_upgrade(tmp_path):
    """All nodes and the archive then have the acknowledged rows, and the same program does no more harm."""
    with cluster_of_1_4(tmp_path, 3) as (tills, db):
        fail_after_deferring(db, INSERT, 99)
        upgrade_with_the_state_of_the_leader(tills)
        ((table, row_id, *_),) = rows(tills, 2, "PRAGMA foreign_key_check")
        rows(tills, 2, f"DELETE FROM {table} WHERE rowid = {row_id}")

        fail_after_deferring(db, INSERT, 99)
        for node in tills.servers:
            assert rows(tills, node, "SELECT * FROM book") == [(1,), (1,)]
        tills.wait_for_archive()
        wait_long(
            lambda: False in (tills.status(node)["archive"]["snapshot_due"] for node in tills.servers), seconds=200
        )
        assert exported_rows(tills, "SELECT * FROM book") == [(1,), (1,)]


def test_erased_text_is_in_an_accepted_replay(tmp_path):
    """The log has the statements, and only the leader has run them wrongly."""
    with cluster_of_1_4(tmp_path, 3) as (tills, db):
        expected = ""
        while rows(tills, 1, "SELECT * FROM build") == [(expected,)]:
            assert len(expected) < 10_000, "no statement was quick"
            with db:
                for letter in "abcdefghij":
                    db.execute("UPDATE build SET output = substr(output || ?, -20000)", [letter])
                    expected += letter
        tills.wait_for_archive()
        assert exported_rows(tills, "SELECT * FROM build", "--accept-replay") == [(expected,)]

        upgrade_with_the_state_of_the_leader(tills)
        rows(tills, 1, f"UPDATE build SET output = '{expected}'")
        assert rows(tills, 3, "SELECT * FROM build") == [(expected,)]


def test_history_has_the_transaction_that_a_single_node_drops(tmp_path):
    """After a crash, its DELETE fails with another code, so the replay takes the transaction for a conflict."""
    with cluster_of_1_4(tmp_path, 1) as (tills, db):
        fail_after_deferring(db, "DELETE FROM author WHERE id = ?", 1)
        tills.wait_for_archive()
        tills.kill()
        tills.start([1], PRICE)
        tills.wait_for_halt(1)
        tills.stop([1])

        history = octopii("history", tills.directory / "node-1", "--json")
        assert INSERT in history.stdout.decode()
        tills.serve([1], PRICE, "--accept-replay")
        with db:
            db.execute(INSERT, [1])
        assert rows(tills, 1, "SELECT * FROM book") == [(1,)]
