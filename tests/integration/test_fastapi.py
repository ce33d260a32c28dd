"""An ordinary web application on a cluster of processes, whose leader is killed."""

import contextlib
import os
import signal
import socket
import subprocess
import sys
import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from octopii import BlockingClient, sql
from tests.http.requests import request
from tests.support.processes import TIMEOUT_SECONDS, Servers

CALLERS = 32


@pytest.fixture
def cluster(start_cluster) -> Servers:
    """Three nodes with default settings."""
    arguments = ("--state-machine", "octopii.sql:SqliteStateMachine")
    return start_cluster(extra=arguments)


@contextlib.contextmanager
def serving(application: str, database_url: str) -> Iterator[str]:
    """Run an application of `blog` in uvicorn; yields its URL."""
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, descriptor = listener.getsockname()[1], listener.fileno()
        command = [sys.executable, "-m", "uvicorn", f"blog:{application}", f"--fd={descriptor}", "--log-level=warning"]
        environment = os.environ | {"DATABASE_URL": database_url}
        server = subprocess.Popen(command, cwd=Path(__file__).parent, env=environment, pass_fds=[descriptor])
    try:
        yield f"http://127.0.0.1:{port}"
    finally:
        server.kill()
        server.wait()


def kill_and_restart_leader(cluster: Servers) -> None:
    with BlockingClient(cluster.cluster, timeout=TIMEOUT_SECONDS) as client:
        client.read_index()
        leader = cluster.servers[client.node_status()["leader"]]
        leader.end(signal.SIGKILL)
        client.read_index()
    leader.start()


@pytest.mark.parametrize("application", ["blocking", "asynchronous"])
@pytest.mark.parametrize(
    "kills", [pytest.param(1, marks=pytest.mark.integration), pytest.param(10, marks=pytest.mark.heavy)]
)
def test_no_request_fails(cluster: Servers, application: str, kills: int) -> None:
    """32 callers write and read before, during and after each kill. Each post is stored once, under its id."""
    titles: dict[int, str] = {}
    responses, is_over = threading.Semaphore(0), threading.Event()

    def call(url: str, caller: int) -> None:
        count = 0
        while not is_over.is_set():
            count += 1
            title = f"{caller}-{count}"
            created = request(url, f"/posts?title={title}", method="POST")
            assert created.status == 200
            assert titles.setdefault(created.json, title) == title
            listed = request(url, "/posts")
            assert listed.status == 200
            assert listed.json[0] >= created.json
            responses.release()

    def wait_for_responses() -> None:
        while responses.acquire(blocking=False):
            pass
        assert all(responses.acquire(timeout=TIMEOUT_SECONDS) for _ in range(3 * CALLERS))

    with serving(application, f"octopii:///{cluster.cluster}") as url, ThreadPoolExecutor(CALLERS) as pool:
        callers = [pool.submit(call, url, caller) for caller in range(CALLERS)]
        try:
            wait_for_responses()
            for _ in range(kills):
                kill_and_restart_leader(cluster)
                wait_for_responses()
        finally:
            is_over.set()
            for caller in callers:
                caller.result()
    with contextlib.closing(sql.connect(cluster.cluster)) as db:
        assert dict(db.execute("SELECT id, title FROM post")) == titles
        assert db.execute("SELECT posts FROM author").fetchall() == [(len(titles),)]
