"""Nodes of 1.4 come to differ in SQL, and "If SQL has halted nodes of 1.4" in docs/upgrade.md recovers their data."""

import contextlib
import os
import subprocess
import sys

import pytest

from octopii import sql
from tests.cli.processes import octopii
from tests.integration.rollouts import old_apsw
from tests.integration.tills import Tills
from tests.releases.commits import unpack_source
from tests.releases.history import require_history

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

PRICE = 100
INSERT = "INSERT INTO book VALUES (?)"

CLIENT_OF_1_4 = '''
import sys, time
from octopii import BlockingClient, ClientLimits, ConnectionSettings, sql

limits = ClientLimits(connection=ConnectionSettings(follow_leader=False))
clients = [BlockingClient(address, limits=limits, timeout=60) for address in sys.argv[1].split(",")]
client, *followers = clients

def wait_for(client, condition):
    while not condition(client.node_status()):
        time.sleep(0.05)

def wait_for_archive():
    client.kv.put("next", b"entry")  # receipts travel with the next entry
    index = client.read_index()
    wait_for(client, lambda status: (status["archive"].get("index") or 0) >= index)

def fail_after_deferring(statement, value):
    """Commit one book, beside a failing statement that has been compiled with deferred foreign keys."""
    db.execute("BEGIN")
    db.execute("PRAGMA defer_foreign_keys = ON")
    db.execute(statement, [value])
    db.rollback()
    with db:
        db.execute("INSERT INTO book VALUES (?)", [1])
        try:
            db.execute(statement, [value])
        except sql.IntegrityError:
            return
    sys.exit("the statement has not failed")

def append_until_the_text_is_wrong():
    expected, reader = "", sql.connect(client, autocommit=True)
    while reader.execute("SELECT * FROM build").fetchall() == [(expected,)]:
        assert len(expected) < 10_000, "no statement was quick"
        with db:
            for letter in "abcdefghij":
                db.execute("UPDATE build SET output = substr(output || ?, -20000)", [letter])
                expected += letter
    print(expected)

for each in clients:
    wait_for(each, lambda status: status["deploy"]["state"] == "active" and not status["not_ready"])
client.transfer_leader(1)
wait_for_archive()
db = sql.connect(client, transactions="locking", foreign_keys=True)
db.executescript("""
    CREATE TABLE author (id INTEGER PRIMARY KEY);
    CREATE TABLE book (author REFERENCES author ON DELETE RESTRICT);
    CREATE TABLE build (output TEXT);
    INSERT INTO author VALUES (1);
    INSERT INTO build VALUES ('');
""")
{mistake}
db.close()
wait_for_archive()
for each in followers:
    wait_for(each, lambda status: status["failure"])
'''


@contextlib.contextmanager
def spoiled_cluster(directory, size, mistake):
    """Yield nodes of 1.4 whose followers a mistake has halted, and what the mistake prints. Node 1 leads."""
    require_history("1.4")
    unpack_source("1.4", directory)
    with Tills(directory / "nodes", size, machine="till:SqlTill") as tills:
        tills.variables = {"PYTHONPATH": os.pathsep.join([str(directory), old_apsw()])}
        tills.start(tills.addresses, PRICE)
        program = [sys.executable, "-c", CLIENT_OF_1_4.format(mistake=mistake), tills.cluster]
        yield tills, subprocess.check_output(program, env=os.environ | tills.variables, text=True, timeout=200).strip()


def install_this_release(tills):
    tills.variables = {}


def rows(tills, node, statement):
    with tills.client(node) as client:
        return sql.connect(client, autocommit=True).execute(statement).fetchall()


def export(tills, source, *options):
    backup = tills.directory / f"export-of-{source.name}"
    ran = tills.replay(PRICE, "snapshot", "export", source, backup, *options)
    assert ran.returncode == 0, ran.stderr
    return backup


def rows_in_backup(tills, backup, statement):
    """Restore a backup into a spare node, and read there."""
    with Tills(tills.directory / "spare", 1, machine=tills.machine) as spare:
        spare.variables = tills.variables
        spare.serve([1], PRICE, "--restore", backup)
        return rows(spare, 1, statement)


def save_from_the_running_leader(tills):
    backup = tills.directory / "saved"
    ran = octopii("snapshot", "save", backup, "--cluster", tills.cluster, environment=tills.variables)
    assert ran.returncode == 0, ran.stderr
    tills.stop(tills.servers)
    install_this_release(tills)
    return backup


def export_from_the_stopped_leader(tills):
    tills.stop(tills.servers)
    install_this_release(tills)
    return export(tills, tills.directory / "node-1")


def restore(tills, backup):
    """Replace the stopped cluster with a new one, which has the same addresses and a new archive."""
    tills.archive = tills.directory / "new-archive"
    for node in tills.servers:
        (tills.directory / f"node-{node}").rename(tills.directory / f"old-{node}")
    tills.start([1], PRICE, "--restore", backup)
    tills.start([2, 3], PRICE)
    tills.wait_until_ready(tills.servers)


@pytest.mark.parametrize("back_up", [save_from_the_running_leader, export_from_the_stopped_leader])
def test_refused_row_is_found_after_a_restore(tmp_path, back_up):
    """All nodes and the archive then have the acknowledged row."""
    with spoiled_cluster(tmp_path, 3, f"fail_after_deferring({INSERT!r}, 99)") as (tills, _):
        restore(tills, back_up(tills))
        ((table, row_id, *_),) = rows(tills, 2, "PRAGMA foreign_key_check")
        rows(tills, 2, f"DELETE FROM {table} WHERE rowid = {row_id}")
        assert [rows(tills, node, "SELECT * FROM book") for node in tills.servers] == [[(1,)]] * 3
        tills.wait_for_archive()
        assert rows_in_backup(tills, export(tills, tills.archive), "SELECT * FROM book") == [(1,)]


def test_erased_text_is_in_an_accepted_replay(tmp_path):
    """The log has the statements, and only the leader has run them wrongly."""
    with spoiled_cluster(tmp_path, 3, "append_until_the_text_is_wrong()") as (tills, expected):
        backup = export_from_the_stopped_leader(tills)
        replayed = export(tills, tills.archive, "--accept-replay")
        assert rows_in_backup(tills, replayed, "SELECT * FROM build") == [(expected,)]

        restore(tills, backup)
        rows(tills, 1, f"UPDATE build SET output = '{expected}'")
        assert rows(tills, 3, "SELECT * FROM build") == [(expected,)]


def test_history_has_the_transaction_that_a_single_node_drops(tmp_path):
    """After a crash, its DELETE fails with another code, so the replay takes the transaction for a conflict."""
    with spoiled_cluster(tmp_path, 1, "fail_after_deferring('DELETE FROM author WHERE id = ?', 1)") as (tills, _):
        tills.kill()
        install_this_release(tills)
        tills.start([1], PRICE)
        tills.wait_for_halt(1)
        tills.stop([1])

        history = octopii("history", tills.directory / "node-1", "--json")
        assert INSERT in history.stdout.decode()
        tills.serve([1], PRICE, "--accept-replay")
        rows(tills, 1, "INSERT INTO book VALUES (1)")
        assert rows(tills, 1, "SELECT * FROM book") == [(1,)]
