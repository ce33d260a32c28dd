"""A token from `randomblob()` follows from nothing that a client or the metrics can see."""

import random

import pytest
import xxhash

from octopii import command, query, sql

SCHEMA = "CREATE TABLE login (token DEFAULT (hex(randomblob(16))))"
NEW_TOKEN = "SELECT hex(randomblob(16))"


class Logins(sql.ReplicatedWithTables):
    schema = (SCHEMA,)

    @command
    def log_in(self) -> str:
        return self.db.execute("INSERT INTO login DEFAULT VALUES RETURNING token").fetchone()[0]

    @query
    def suggest(self) -> list[str]:
        return [self.db.execute(NEW_TOKEN).fetchone()[0] for _ in range(2)]


def guesses(cluster):
    """Return the tokens that the commands so far would have drawn without a secret."""
    status = cluster.leader.status
    found = set()
    for index in range(status["applied_index"] + 2):
        for position in range(4):
            place = b"%b|%d|%d" % (bytes.fromhex(status["cluster_id"]), index, position)
            seed = random.Random(xxhash.xxh3_128_intdigest(place)).getrandbits(63)
            found.add(random.Random(seed).randbytes(16).hex().upper())
    return found


def test_a_token_of_autocommit_does_not_follow_from_the_cluster_id(octopii_cluster):
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    with sql.connect(cluster.client, autocommit=True) as db:
        db.execute(SCHEMA)
        db.execute("INSERT INTO login DEFAULT VALUES")
        assert db.execute("SELECT token FROM login").fetchone()[0] not in guesses(cluster)


def test_a_token_of_a_class_does_not_follow_from_the_cluster_id(octopii_cluster):
    cluster = octopii_cluster(Logins, nodes=1)
    assert cluster.client.call(Logins.log_in) not in guesses(cluster)


@pytest.mark.slow
def test_reads_on_different_nodes_get_different_tokens(octopii_cluster):
    cluster = octopii_cluster(Logins)
    cluster.client.call(Logins.log_in)
    tokens = [token for node in cluster.nodes.values() for token in node.call(Logins.suggest)]
    assert len(set(tokens)) == 6
