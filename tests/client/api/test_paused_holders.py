"""Holders of a lock that are stopped beyond their lease, and continue to write: only the token helps."""

import os
import signal
import sqlite3
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path

import pytest

from octopii.machines import CounterStateMachine
from octopii.testing.cluster import LocalCluster
from tests.client.api import lock_holder
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

TTL = 2.0


def wait_for_row(database: sqlite3.Connection, condition: str, *values: object) -> tuple[int, int]:
    """Wait for a row of the log; returns its process and token."""
    select = f"SELECT process, token FROM log WHERE {condition} ORDER BY id DESC"
    row = wait_until(lambda: database.execute(select, values).fetchone(), f"a row with {condition} {values}", 60.0)
    return int(row[0]), int(row[1])


@pytest.mark.parametrize(("holders", "rounds"), [(4, 1), pytest.param(20, 10, marks=pytest.mark.heavy)])
def test_no_write_with_an_older_token_gets_in(
    octopii_cluster: Callable[..., LocalCluster], tmp_path: Path, holders: int, rounds: int
) -> None:
    """Each holder is stopped in turn while it writes. The next ones take over, and the leader is killed meanwhile."""
    cluster = octopii_cluster(CounterStateMachine, election_timeout=0.2, heartbeat_interval=0.04)
    path = str(tmp_path / "report.db")
    lock_holder.create(path)
    command = [
        sys.executable,
        "-m",
        "tests.client.api.lock_holder",
        ",".join(cluster.addresses.values()),
        path,
        str(TTL),
    ]
    processes = [subprocess.Popen(command) for _ in range(holders)]
    database = sqlite3.connect(path, isolation_level=None, timeout=60.0)
    try:
        for _ in range(rounds):
            stop = Path(f"{path}.stop")
            stop.touch()
            while stop.exists():
                time.sleep(0.01)
            stopped, token = wait_for_row(database, "accepted = 1")  # the last one to write
            cluster.kill_leader()
            wait_for_row(database, "accepted = 1 AND token > ?", token)
            os.kill(stopped, signal.SIGCONT)
            wait_for_row(database, "process = ? AND token = ? AND accepted = 0", stopped, token)
            cluster.restart()
            wait_for_row(database, "process = ? AND token > ?", stopped, token)  # it has got the lock again
    finally:
        for process in processes:
            process.kill()
            process.wait()
    accepted = [token for (token,) in database.execute("SELECT token FROM log WHERE accepted = 1 ORDER BY id")]
    assert accepted == sorted(accepted)
    assert len(set(accepted)) > holders
    database.close()
