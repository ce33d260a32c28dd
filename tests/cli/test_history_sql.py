"""`octopii history` lists the statements of SQL transactions of any size."""

import contextlib

import pytest

from octopii import BlockingNode, sql
from octopii.cli.history_sql import SqlHistory
from octopii.sql.messages import Block, Commit, Statement, Transaction, Upload, encode
from octopii.sql.uploads import encode_block
from tests.cli.processes import invoke
from tests.cli.shop import config_for, history
from tests.support.waiting import wait_long

INSERT = "INSERT INTO item VALUES (?)"
ROWS = [[f"{number:0999}"] for number in range(1500)]


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    """A node with a small transaction, a large one that was rolled back, and a large one that was committed."""
    path = tmp_path_factory.mktemp("node")
    with BlockingNode(config_for(path), sql.SqliteStateMachine()) as node:
        with contextlib.closing(sql.connect(node.address)) as database:
            database.execute("CREATE TABLE item (name TEXT)")
            database.commit()
            for end in (database.rollback, database.commit):
                database.execute("DELETE FROM item")
                database.executemany(INSERT, ROWS)
                database.execute(f"UPDATE item SET name = '\x1b{'x' * 9000}' WHERE rowid = 1")
                end()
    return path


def test_a_large_transaction_has_a_short_line_for_each_statement(directory):
    """All have the index of the commit. Its pieces are not listed, also if they are older than --since."""
    text = invoke("history", directory).stdout.decode()
    indexes, times, names, statements = zip(*(line.split(" ", 3) for line in text.splitlines()), strict=True)
    assert (names, len(set(indexes)), len(text) < 3000) == (("sql",) * 4, 2, True)
    assert statements[1] == "[['DELETE FROM item']]"
    assert statements[2].startswith(f"[['{INSERT}'")
    assert statements[2].endswith("'... and 1,499 more times']]")
    assert "\\x1bx" in statements[3]
    assert "WHERE rowid = 1" in statements[3]
    assert invoke("history", directory, "--since", times[-1]).stdout.decode().endswith(text.partition("\n")[2])


def test_json_has_all_of_a_large_transaction_in_one_line(directory):
    """An `executemany` may have run in several steps."""
    _, listed = (each["arguments"] for each in history(directory) if each["name"] == "sql")
    assert listed[0] == ["DELETE FROM item"]
    assert [row for each in listed if each[0] == INSERT for row in each[1:]] == ROWS


@pytest.mark.slow
def test_json_has_the_pieces_too(directory):
    """Release 1.2 has listed them, and they are all that there is of a transaction without a commit."""
    pieces = [each["arguments"][0] for each in history(directory) if not each["name"]]
    assert sum("DELETE FROM item" in each for each in pieces) == 2


def commit(uploaded_bytes):
    return encode(Commit(Transaction(0.0, 0, [Statement("SELECT 1")], [], turn=7, uploaded_bytes=uploaded_bytes)))


def test_since_finds_the_pieces_in_earlier_generations(tmp_path):
    """A large transaction is itself a reason for a new generation."""
    (tmp_path / "a").mkdir()
    config = config_for(tmp_path / "node", archive=tmp_path / "a", archive_interval=0.01, snapshot_every_bytes=100_000)
    data = encode_block(Block([Statement(INSERT, ROWS[:200])], []))
    with BlockingNode(config, sql.SqliteStateMachine()) as node:
        wait_long(lambda: node.status["archive"]["index"])
        node.propose(encode(Upload(0, False, 0, data, turn=7)))
        wait_long(lambda: len(list(tmp_path.glob("a/*/*/snapshot"))) > 1, seconds=20)
        node.propose(commit(len(data)))
    whole = invoke("history", tmp_path / "a").stdout
    assert INSERT.encode() in whole
    assert invoke("history", tmp_path / "a", "--since", whole.split()[1].decode()).stdout == whole


@pytest.mark.parametrize("first", [0, 1])
def test_pieces_are_joined_by_their_transaction_and_a_missing_one_is_named(first):
    """The cluster has refused the pieces of the other transactions, which are in the log nevertheless."""
    listing, data = SqlHistory(), encode_block(Block([Statement("DELETE FROM item")], []))
    for offset in range(first, len(data)):
        for seed in (0, offset + 1):
            piece = Upload(seed, False, 0 if seed else offset, data[offset : offset + 1], turn=7)
            assert listing.describe(encode(piece), as_json=False) == []
    ((_, ((text,), last)),) = listing.describe(commit(len(data)), as_json=True)
    assert (text.startswith("-- the first statements are missing" if first else "DELETE"), last) == (True, ["SELECT 1"])
