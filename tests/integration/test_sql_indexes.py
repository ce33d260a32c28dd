"""SQLite 3.51 writes a float as text with 15 digits, and later versions with 17. So its indexes can go stale."""

import contextlib
import os

import pytest

from octopii import sql
from tests.integration.rollouts import old_apsw, other_sqlite, wait_for
from tests.integration.tills import Tills, open_tills
from tests.releases.commits import unpack_source
from tests.releases.history import require_history

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

MACHINE = "octopii.sql:SqliteStateMachine"
PRICE = 100
TIMES = [1_800_000_000.123456 + number for number in range(5)]
SCHEMA = """
    CREATE TABLE reading (id INTEGER PRIMARY KEY, at);
    CREATE UNIQUE INDEX once ON reading ('@' || at);
    CREATE INDEX precise ON reading (id) WHERE length(at) > 16;
"""


def run(tills, statement, *parameters):
    with contextlib.closing(sql.connect(tills.cluster, autocommit=True, timeout=60)) as db:
        return db.execute(statement, parameters).fetchall()


def fill(tills, *further):
    with contextlib.closing(sql.connect(tills.cluster, autocommit=True, timeout=60)) as db:
        db.executescript(SCHEMA)
        db.executemany("INSERT INTO reading (at) VALUES (?)", [(each,) for each in (*TIMES, *further)])


def check_indexes(tills):
    assert run(tills, "INSERT OR IGNORE INTO reading (at) VALUES (?) RETURNING id", TIMES[0]) == []
    assert run(tills, "SELECT count(*) FROM reading INDEXED BY precise WHERE length(at) > 16") == [(len(TIMES),)]
    for node in tills.servers:
        with tills.client(node) as client:
            assert sql.connect(client, autocommit=True).execute("PRAGMA integrity_check").fetchall() == [("ok",)]


def roll(tills, variables):
    tills.variables = variables
    for node in reversed(tills.addresses):
        tills.serve([node], PRICE)
    for node in tills.addresses:
        wait_for(lambda node=node: tills.status(node)["deploy"]["state"], "active")


def release_1_8(directory, *paths):
    require_history("1.8")
    unpack_source("1.8", directory)
    return {"PYTHONPATH": os.pathsep.join([str(directory), *paths])}


def test_deploy_with_another_sqlite_stops_at_a_duplicate_and_then_rebuilds(tmp_path):
    """The last row is a text, which only the later SQLite also makes of the first one."""
    with open_tills(tmp_path, variables={"PYTHONPATH": other_sqlite()}, machine=MACHINE) as tills:
        fill(tills, repr(TIMES[0]))
        tills.stop([3])
        tills.variables = {}
        tills.spawn(3, PRICE).wait_for_log("such as those with id 1 and 6")
        run(tills, "DELETE FROM reading WHERE id = 6")
        roll(tills, {})
        check_indexes(tills)


def test_upgrade_step_for_an_older_apsw(tmp_path):
    with open_tills(tmp_path / "nodes", variables=release_1_8(tmp_path, old_apsw()), machine=MACHINE) as tills:
        fill(tills)
        roll(tills, {"PYTHONPATH": str(tmp_path)})
        assert run(tills, "PRAGMA integrity_check") != [("ok",)]
        run(tills, "REINDEX")
        roll(tills, {})
        check_indexes(tills)


@pytest.mark.parametrize("is_exported", [False, True])
def test_backup_and_export_of_1_8_open_despite_a_duplicate(tmp_path, is_exported):
    """The export replays a write that finds its row only through a sound index."""
    backup = tmp_path / "backup"
    with open_tills(tmp_path / "old", 1, release_1_8(tmp_path, old_apsw()), machine=MACHINE) as tills:
        fill(tills, repr(TIMES[0]))
        assert tills.run("snapshot", "save", backup).returncode == 0
        tills.stop([1])
        tills.serve([1], PRICE)
        assert run(tills, "UPDATE reading SET id = 7 WHERE '@' || at = '@' || ? RETURNING id", TIMES[1]) == [(7,)]
        tills.wait_for_archive()
        tills.kill()
        if is_exported:
            backup.unlink()
            tills.variables = {}
            exported = tills.replay(PRICE, "snapshot", "export", tills.directory / "node-1", backup)
            assert exported.returncode == 0, exported.stderr
            assert b"those with id 1 and 6" in exported.stderr
            assert b"warning: the index 'once' accepts duplicates" in exported.stderr

    with Tills(tmp_path / "new", 1, machine=MACHINE) as tills:
        tills.serve([1], PRICE, "--restore", backup)
        tills.servers[1].wait_for_log("the index 'once' accepts duplicates")
        run(tills, "DELETE FROM reading WHERE id = 6")
        run(tills, "DROP INDEX IF EXISTS once")
        run(tills, "CREATE UNIQUE INDEX once ON reading ('@' || at)")
        check_indexes(tills)


def test_restore_with_a_changed_function_says_so_and_the_status_has_the_remedy(tmp_path):
    """At the price 100, both rows have the key 0."""
    backup = tmp_path / "backup"
    warning = "warning: the index 'once' accepts duplicates"
    with Tills(tmp_path / "old", 1, machine="till:SqlTill") as tills:
        tills.serve([1], 1)
        run(tills, "CREATE TABLE sale (amount)")
        run(tills, "CREATE UNIQUE INDEX once\nON sale (amount / price())")
        run(tills, "INSERT INTO sale VALUES (1), (2)")
        assert tills.run("snapshot", "save", backup).returncode == 0

    with Tills(tmp_path / "new", 1, machine="till:SqlTill") as tills:
        tills.serve([1], 100, "--restore", backup)
        assert tills.servers[1].read_line("the restore warns", 60).startswith(warning)
        tills.serve([1], 100)
        assert warning in " ".join(tills.run("status").stdout.decode().split())
        remedy = tills.status(1)["warnings"]["unique-index"].partition("as a script: ")[2]
        run(tills, "DELETE FROM sale WHERE amount = 2")
        assert tills.run("sql", f"BEGIN; {remedy}; COMMIT").returncode == 0
        wait_for(lambda: "unique-index" in tills.status(1)["warnings"], False)
        with pytest.raises(sql.IntegrityError):
            run(tills, "INSERT INTO sale VALUES (2)")
