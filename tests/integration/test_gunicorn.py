"""Applications under gunicorn: loaded once before it forks its workers, and in workers with gevent."""

import os
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from tests.manual.documents import blocks

pytestmark = pytest.mark.integration

APPLICATION = """
from octopii import BlockingClient, BlockingNode, Config, OpenedBeforeFork
from octopii.machines import KvStateMachine

node = BlockingNode(Config(bind_addr="127.0.0.1:0", is_initial_leader=True), KvStateMachine())
node.start()
used, unused = BlockingClient(node.address), BlockingClient(node.address)
used.propose(b"SET colour green")

def application(environment, start_response):
    start_response("200 OK", [])
    try:
        return [globals()[environment["PATH_INFO"][1:]].propose(b"SET colour red")]
    except OpenedBeforeFork as error:
        return [str(error).encode()]
"""


def test_workers_are_told_what_they_cannot_use(tmp_path: Path) -> None:
    """The node names the remedy. A client reaches it even if the parent has used it, and after workers have ended."""
    (tmp_path / "shop.py").write_text(APPLICATION)
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, descriptor = listener.getsockname()[1], listener.fileno()
        options = ["--preload", "--workers=2", "--max-requests=1", "--no-control-socket", f"--bind=fd://{descriptor}"]
        command = [sys.executable, "-m", "gunicorn", *options, "shop"]
        server = subprocess.Popen(command, cwd=tmp_path, pass_fds=[descriptor], stderr=subprocess.PIPE, text=True)

    def get(name: str) -> bytes:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{name}", timeout=60) as response:
            return bytes(response.read())

    try:
        for _ in range(2):
            assert get("used") == b"OK"
            assert b"fork" in get("node")
            assert get("unused") == b"OK"
    finally:
        server.terminate()
        _, log = server.communicate(timeout=60)
    assert server.returncode == 0
    assert "Traceback" not in log


COUNTER = """

def counter(environ, start_response):
    if environ["PATH_INFO"] != "/count":
        return app(environ, start_response)
    with client().lock("count") as lock:
        item = client().kv.get("count")
        client().kv.put("count", str(count := int(item.value) + 1 if item else 1), fence=lock)
    start_response("200 OK", [])
    return [b"%d" % count]
"""


@pytest.mark.parametrize("preload", [[], ["--preload"]])
def test_the_example_works_with_gevent(octopii_cluster, tmp_path, preload) -> None:
    """The mirror follows its flag, and greenlets that wait for a lock do not stop the one that holds it."""
    cluster = octopii_cluster(nodes=1)
    (tmp_path / "flags.py").write_text(blocks("docs/index.md", "py")[0] + COUNTER)
    environment = os.environ | {"OCTOPII_CLUSTER": cluster.addresses[1].replace("127.0.0.1", "localhost")}
    with socket.create_server(("127.0.0.1", 0)) as listener:
        port, descriptor = listener.getsockname()[1], listener.fileno()
        options = ["-k", "gevent", *preload, "--workers=2", "--no-control-socket", f"--bind=fd://{descriptor}"]
        command = [sys.executable, "-m", "gunicorn", *options, "flags:counter"]
        server = subprocess.Popen(
            command, cwd=tmp_path, env=environment, pass_fds=[descriptor], stderr=subprocess.PIPE, text=True
        )

    def get(path: str) -> bytes:
        with urllib.request.urlopen(f"http://127.0.0.1:{port}/{path}", timeout=60) as response:
            return bytes(response.read())

    try:
        with ThreadPoolExecutor(20) as callers:
            assert set(callers.map(get, [""] * 20)) == {b"hello"}
            cluster.client.kv.put("flags/new-shop", "on")
            assert sorted(map(int, callers.map(get, ["count"] * 100))) == list(range(1, 101))
            assert set(callers.map(get, [""] * 20)) == {b"hello, new shop"}
    finally:
        server.terminate()
        _, log = server.communicate(timeout=60)
    assert server.returncode == 0
    assert "Traceback" not in log


GREENLETS = """
from gevent import monkey; monkey.patch_all()
import sys, threading, time
import gevent, pytest
from octopii import BlockingClient, BlockingNode, Config, ConfigError, ShuttingDown

with pytest.raises(ConfigError, match="gevent"):
    BlockingNode(Config(bind_addr="127.0.0.1:0", is_initial_leader=True)).start()
with BlockingClient(sys.argv[1]) as other:
    with BlockingClient(sys.argv[1]) as client, client.kv.register("alive", "", ttl=2):
        election, leads = client.election("a", ttl=2), threading.Event()
        election.on_lost(lambda: other.kv.put("told", ""))
        running = gevent.spawn(pytest.raises, ShuttingDown, election.run, leads.set)
        leads.wait()
        monkey.get_original("time", "sleep")(2.5)  # no greenlet runs, and the leases are renewed all the same
        election.check()
        with pytest.raises(gevent.Timeout), gevent.Timeout(0.1), other.semaphore("s", limit=1):
            gevent.spawn(client.semaphore("s", limit=1).acquire).get()
    running.get()
    assert (other.election("a").leader(), list(other.kv.get_prefix(""))) == (None, ["told"])
"""


def test_elections_work_with_gevent(octopii_cluster, tmp_path) -> None:
    """An embedded node does not, and says so."""
    cluster = octopii_cluster(nodes=1, election_timeout=0.2, heartbeat_interval=0.04)
    subprocess.run([sys.executable, "-c", GREENLETS, cluster.addresses[1]], cwd=tmp_path, check=True, timeout=60)
