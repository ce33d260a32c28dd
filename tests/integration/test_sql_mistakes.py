"""A mistaken statement costs its caller an error, and a large one still succeeds."""

import re
import resource
import time
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing

import pytest

from octopii import BlockingClient, BlockingNode, Config, PermissionDenied, sql
from octopii.machines import CompositeStateMachine
from octopii.sql.engine import reads
from octopii.testing.cluster import LocalCluster
from octopii.wire.access import ClientRole
from tests.node.certificates import Certificates
from tests.node.cluster import free_addresses
from tests.sql.differential.comparison import lower_limits
from tests.sql.long_queries import numbers
from tests.sql.mistakes import CYCLE, FORGOTTEN_JOIN, SCHEMA, document_with_trigger
from tests.support.processes import running_cluster

pytestmark = [pytest.mark.integration, pytest.mark.timeout(180)]

NODE_MEMORY_BYTES = 800 << 20
UPDATE_DOCUMENT = "PRAGMA recursive_triggers=ON; UPDATE document SET version = 1"


@pytest.mark.parametrize(
    ("schema", "mistake", "timeout", "cause"),
    [
        pytest.param(SCHEMA, CYCLE, 4, "timeout|timed out", id="cycle"),
        pytest.param(SCHEMA, FORGOTTEN_JOIN, 60, "too big", id="join"),
        pytest.param(document_with_trigger("AFTER", 6_000_000), UPDATE_DOCUMENT, 60, "firing itself", id="after"),
        pytest.param(document_with_trigger("BEFORE", 6_000_000), UPDATE_DOCUMENT, 60, "firing itself", id="before"),
    ],
)
def test_mistake_in_autocommit_stops_no_node(tmp_path, schema, mistake, timeout, cause):
    """The nodes have little memory."""
    options = ("--state-machine", "octopii.sql:SqliteStateMachine")
    with running_cluster(tmp_path, extra=options) as servers:
        for server in servers.servers.values():
            resource.prlimit(server.process.pid, resource.RLIMIT_DATA, (NODE_MEMORY_BYTES, NODE_MEMORY_BYTES))
        with BlockingClient(servers.cluster, timeout=60) as client:
            other = sql.connect(client, autocommit=True)
            other.executescript(";".join(schema))
            with pytest.raises((sql.OperationalError, sql.DataError), match=cause):
                sql.connect(client, autocommit=True, timeout=timeout).executescript(mistake)
            other.execute("CREATE TABLE later (n)")
        servers.agree()
        servers.wait_until_all_ready()
        assert not list(tmp_path.rglob("*-temporary-*"))


def test_failed_trial_leaves_no_large_log(tmp_path, monkeypatch):
    """SQLite spills the rows into its own log, and keeps that file after a rollback."""
    monkeypatch.setattr(reads, "WAL_FILE_BYTES", 1 << 20)
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path) as cluster:
        db = sql.connect(cluster.client, autocommit=True, timeout=60)
        db.execute("CREATE TABLE t (n CHECK (n < 100), body)")
        with pytest.raises(sql.IntegrityError):
            db.execute(f"INSERT OR ROLLBACK INTO t SELECT n, zeroblob(1000000) FROM {numbers(100)}")
        assert max(path.stat().st_size for path in tmp_path.rglob("*.db-wal")) < 1 << 20


class Sleepy(sql.SqliteStateMachine):
    sql_functions = (sql.Function("sleep", time.sleep, arguments=1),)


@pytest.mark.parametrize("transactions", ["optimistic", "locking"])
def test_long_write_succeeds_beside_other_writers_without_an_election(tmp_path, transactions):
    """Its trial lasts for six election timeouts. The others change the table that it reads, and none of them fails."""
    with LocalCluster(Sleepy, directory=tmp_path, election_timeout=1.0) as cluster, ThreadPoolExecutor(1) as pool:
        db = sql.connect(cluster.client, transactions=transactions, autocommit=True, timeout=10)
        db.executescript("CREATE TABLE t (n); CREATE TABLE copy (n)")
        term = cluster.leader.status["term"]
        source = f"SELECT n FROM t UNION ALL SELECT sleep(max(n) / 1000) FROM {numbers(6000)}"
        long = pool.submit(db.execute, f"INSERT INTO copy {source}")
        with closing(sql.connect(list(cluster.addresses.values()), autocommit=True, timeout=10)) as other:
            while not long.done():
                other.execute("INSERT INTO t VALUES (1)")
        assert db.execute("SELECT count(*) FROM copy").fetchone() == (long.result().rowcount,)
        assert cluster.leader.status["term"] == term


@pytest.mark.parametrize("part", [None, "db"])
@pytest.mark.parametrize("reads_first", [False, True])
def test_write_of_a_reader_is_refused_before_it_runs(tmp_path, monkeypatch, part, reads_first):
    """That includes a statement that has become quick. The transaction can go on reading."""
    lower_limits(monkeypatch)
    certificates = Certificates(tmp_path / "certs")
    (address,) = free_addresses(1)
    config = Config(
        node_id=1, bind_addr=address, data_dir=tmp_path / "node", is_initial_leader=True, **certificates.node(1)
    )
    with (
        BlockingNode(config, CompositeStateMachine({"db": sql.SqliteStateMachine})) as node,
        BlockingClient(address, **certificates.client("client-reader", ClientRole.READ)) as client,
    ):
        sql.connect(node, autocommit=True).executescript("CREATE TABLE t (n); INSERT INTO t VALUES (0)")
        with sql.connect(node) as writer:
            for _ in range(5):
                writer.execute("UPDATE t SET n = ?", [1])
        reader = sql.connect(client, part=part)
        if reads_first:
            reader.execute("SELECT n FROM t")
        with pytest.raises(sql.OperationalError, match="role read") as caught:
            reader.execute("UPDATE t SET n = ?", [2])
        assert isinstance(caught.value.__cause__, PermissionDenied)
        assert reader.execute("SELECT n FROM t").fetchall() == [(1,)]


SLUGS = """
from octopii import sql

def slug(title):
    return "".join(filter(str.{test}, title))

class App(sql.SqliteStateMachine):
    sql_functions = [sql.Function("slug", slug, arguments=1)]
"""


def test_halt_after_a_changed_function_ends_with_the_remedy_of_its_message(tmp_path):
    """The program keeps its name, so no node rebuilds the index. The operator skips the entry, and runs REINDEX."""

    def restart(*arguments):
        for server in servers.servers.values():
            server.end()
            server.add(*arguments)
        servers.start()

    (tmp_path / "slugs.py").write_text(SLUGS.format(test="islower"))
    with (
        running_cluster(
            tmp_path, extra=("--state-machine", "slugs:App", "--program", "slugs"), cwd=tmp_path
        ) as servers,
        BlockingClient(servers.cluster, timeout=30) as client,
    ):
        db = sql.connect(client, autocommit=True)
        db.executescript("""
            CREATE TABLE post (title); INSERT INTO post VALUES ('one'), ('TWO');
            CREATE UNIQUE INDEX address ON post (slug(title)) WHERE slug(title) != ''""")
        servers.agree()
        (tmp_path / "slugs.py").write_text(SLUGS.format(test="isprintable"))
        restart()
        with pytest.raises(sql.OperationalError):
            sql.connect(client, autocommit=True, timeout=5).execute("DELETE FROM post WHERE rowid = 2")
        for server in servers.servers.values():
            server.wait_for_log("run REINDEX")

        restart("--skip-entry", re.search(r"--skip-entry (\d+)", servers.servers[1].log)[1])
        db.executescript("REINDEX; DELETE FROM post WHERE rowid = 2")
        assert db.execute("SELECT * FROM post, pragma_integrity_check").fetchall() == [("one", "ok")]
        servers.agree()
