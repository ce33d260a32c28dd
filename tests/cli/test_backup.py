"""A saved file is complete and intact, or it does not exist."""

import sqlite3
from contextlib import closing

import msgspec
import pytest

from octopii import BlockingClient, ConfigError, ConnectionLost
from octopii.cli.backup import MAX_ATTEMPTS, new_file
from octopii.cli.exit_codes import EXIT_CORRUPT, EXIT_FAILED, EXIT_USAGE
from octopii.machines import KvStateMachine
from octopii.sql import SqliteStateMachine
from tests.cli.processes import invoke, one_line


@pytest.fixture
def sql(octopii_cluster, tmp_path):
    """Run the SQL shell on a node whose only row is newer than its snapshot."""
    cluster = octopii_cluster(SqliteStateMachine, nodes=1)
    (tmp_path / "saved").mkdir()

    def run(text):
        return invoke("sql", "--cluster", cluster.addresses[1], text, cwd=tmp_path / "saved")

    run("CREATE TABLE job (name)")
    cluster.leader.force_snapshot()
    run("INSERT INTO job VALUES ('new')")
    return run


def reply_with_the_old_snapshot(client):
    """Do what a node of 1.0 does if that snapshot was in progress."""
    return client.fetch_snapshot().index


def reply_as_another_node(client):
    """Report a snapshot that the node of the next request does not have."""
    return client.read_index()


def lose_the_connection(_client):
    """Do what a leader does that crashes."""
    raise ConnectionLost("lost")


@pytest.mark.parametrize("first_try", [reply_with_the_old_snapshot, reply_as_another_node, lose_the_connection])
def test_a_backup_asks_again_until_it_is_complete(sql, first_try, tmp_path, monkeypatch):
    """The old snapshot is never saved."""
    tries = iter([first_try, BlockingClient.force_snapshot])
    monkeypatch.setattr(BlockingClient, "force_snapshot", lambda client, node_id: next(tries)(client))
    assert sql(".backup copy.db").returncode == 0
    with closing(sqlite3.connect(tmp_path / "saved" / "copy.db")) as copy:
        assert copy.execute("SELECT * FROM job").fetchall() == [("new",)]


def test_a_failed_backup_leaves_no_file(sql, tmp_path, monkeypatch):
    """The directory is missing, or every download is corrupt."""
    missing = sql(".backup missing/copy.db")
    assert (missing.returncode, "No such file" in one_line(missing)) == (EXIT_FAILED, True)
    fetch, parts = BlockingClient.fetch_snapshot, []

    def corrupt(client, **place):
        parts.append(fetch(client, **place))
        return msgspec.structs.replace(parts[-1], data=parts[-1].data.replace(b"new", b"old"))

    monkeypatch.setattr(BlockingClient, "fetch_snapshot", corrupt)
    assert (sql(".backup copy.db").returncode, len(parts)) == (EXIT_CORRUPT, MAX_ATTEMPTS)
    assert list((tmp_path / "saved").iterdir()) == []


def test_other_state_is_not_saved_as_a_database(octopii_cluster, tmp_path):
    """The error names the right command."""
    ran = invoke("sql", "--cluster", octopii_cluster(KvStateMachine, nodes=1).addresses[1], ".backup db", cwd=tmp_path)
    assert (ran.returncode, "snapshot save" in one_line(ran)) == (EXIT_USAGE, True)


def test_two_backups_with_one_name_do_not_mix(tmp_path):
    """The one that ends first stays, and so does a file with a similar name."""
    (tmp_path / "b.partial").write_bytes(b"mine")
    with pytest.raises(ConfigError, match="already exists"), new_file(tmp_path / "b"), new_file(tmp_path / "b") as fast:
        fast.write_at(b"fast", 0)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == {"b": b"fast", "b.partial": b"mine"}


def test_the_shell_refuses_an_empty_path(sql):
    """A script has an unset variable."""
    for line in (".backup ", '.backup ""', ".read"):
        assert "needs a file name" in one_line(sql(line))
