"""A database that is much larger than the memory that its nodes may take."""

import threading
import time
from contextlib import closing
from pathlib import Path

import pytest

from octopii import BlockingClient, sql
from tests.node.cluster import free_addresses
from tests.sql.process_memory import anonymous_memory_mib
from tests.support.processes import Server

SIZE_MIB = 2048
MAX_MEMORY_MIB = 400
MAX_PAUSE_SECONDS = 2.0
"""Longest time without a commit while a snapshot is taken or sent."""

FILL = """INSERT INTO big (data) WITH RECURSIVE row(n) AS (SELECT 1 UNION ALL SELECT n + 1 FROM row WHERE n < 1024)
    SELECT randomblob(10000) FROM row"""  # 10 MiB


class Observer(threading.Thread):
    """Commits small transactions, and measures the pauses between them and the memory of the nodes."""

    def __init__(self, cluster: str, servers: list[Server]) -> None:
        super().__init__(daemon=True)
        self._db = sql.connect(cluster, autocommit=True, timeout=60.0)
        self._servers = servers
        self._is_over = threading.Event()
        self.longest_pause = 0.0
        self.memory_mib = 0
        self.commits = 0

    def run(self) -> None:
        """Commit until `finish`."""
        last = time.monotonic()
        while not self._is_over.wait(0.01):
            self._db.execute("UPDATE small SET n = n + 1")
            now = time.monotonic()
            self.longest_pause, last = max(self.longest_pause, now - last), now
            self.commits += 1
            self.memory_mib = max(self.memory_mib, *map(anonymous_memory_mib, self._servers))

    def finish(self) -> None:
        """End the thread."""
        assert self.is_alive(), "a commit has failed"
        self._is_over.set()
        self.join()
        self._db.close()


@pytest.mark.heavy
def test_a_large_database(tmp_path: Path, start_cluster) -> None:
    """Nodes take little memory. Commits go on while a snapshot is taken and sent to an empty node, without election."""
    arguments = ("--state-machine", "octopii.sql:SqliteStateMachine")
    cluster = start_cluster(extra=arguments)
    (address,) = free_addresses(1)
    peers = [f"--peer={node_id}={peer}" for node_id, peer in cluster.addresses.items()]
    new = Server(
        ["--node-id", 4, "--bind", address, "--data-dir", tmp_path / "node-4", *peers, *arguments], tmp_path / "4.log"
    )
    with closing(new):
        with BlockingClient(cluster.cluster, timeout=600.0) as client:
            db = sql.connect(client, autocommit=True)
            db.executescript("CREATE TABLE small (n); INSERT INTO small VALUES (0); CREATE TABLE big (data BLOB);")
            for _ in range(SIZE_MIB // 10):
                db.execute(FILL)
            term = client.node_status()["term"]
            new.start()
            observer = Observer(cluster.cluster, [*cluster.servers.values(), new])
            observer.start()
            client.force_snapshot()
            client.add_learner(4, address)
            client.force_snapshot_to_peer(4)
            while not client.is_learner_caught_up(4):
                time.sleep(0.2)
            with closing(sql.connect(address, autocommit=True, consistency="stale", timeout=600.0)) as copy:
                assert copy.execute("SELECT max(rowid) FROM big").fetchone() == (SIZE_MIB // 10 * 1024,)
            observer.finish()
            print(f"{observer.commits} commits, {observer.longest_pause:.2f} s apart, {observer.memory_mib} MiB")
            assert db.execute("SELECT n FROM small").fetchone() == (observer.commits,)
            assert client.node_status()["term"] == term
            assert observer.memory_mib <= MAX_MEMORY_MIB
            assert observer.longest_pause <= MAX_PAUSE_SECONDS
