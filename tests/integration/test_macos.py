"""Octopii on macOS, imitated on Linux by macos/sitecustomize.py."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.integration.page_scripts import run_script, script_from_page
from tests.node.cluster import free_addresses
from tests.support.processes import OCTOPII

pytestmark = [pytest.mark.integration, pytest.mark.skipif(sys.platform != "linux", reason="needs Linux's system calls")]

HERE = Path(__file__).parent
ROOT = HERE.parents[1]
TESTS = ("tests/walrus", "tests/node/test_processes.py", "tests/node/test_snapshots.py", "tests/cli/test_snapshot.py")

WITHOUT_HOLES = """
import errno, fcntl, os, sys
from octopii.walrus.filesystem import RealFileSystem, is_copy_on_write

def refuse(*_):
    raise OSError(errno.ENOTSUP, "Operation not supported")

fcntl.fcntl, files = refuse, RealFileSystem()
file = files.open(sys.argv[1], create=True)
file.allocate(8192)
print(hasattr(os, "posix_fallocate"), is_copy_on_write(files, file.path), file.release(0, 4096))
"""

SECOND_BIND = """
import errno, socket
first, second = socket.socket(), socket.socket()
for each in (first, second):
    each.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
first.bind(("127.0.0.1", 0))
try:
    second.bind(first.getsockname())
except OSError as error:
    print(errno.errorcode[error.errno])
"""

STALL = """
import logging, sys, time
from octopii.node.watchdog import Watchdog
from octopii.replica.core.node_logger import NodeLogger

logging.basicConfig(stream=sys.stdout, format="%(message)s")
Watchdog(NodeLogger(7, time.monotonic), election_timeout=1.0).on_tick(2.0)
"""

RESET_BEFORE_ACCEPT = """
import logging, select, socket, struct, sys
from http.client import HTTPConnection
from urllib.parse import urlsplit
from octopii.http.server import HttpServer
from octopii.testing.cluster import LocalCluster

def accept_after_the_reset(listener, accept=socket.socket.accept):
    accepted, address = accept(listener)
    select.select([accepted], [], [])
    return accepted, address

logging.basicConfig(stream=sys.stdout)
with LocalCluster(directory=sys.argv[1], nodes=1) as cluster, HttpServer(cluster.nodes[1]) as server:
    socket.socket.accept = accept_after_the_reset
    port = urlsplit(server.url).port
    with socket.create_connection(("127.0.0.1", port)) as leaving:
        leaving.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, struct.pack("ii", 1, 0))
    client = HTTPConnection("127.0.0.1", port)
    client.request("GET", "/livez")
    print("status", client.getresponse().status)
"""


@pytest.fixture(autouse=True)
def _as_on_macos(monkeypatch):
    """Every Python process that a test starts runs under the imitation."""
    monkeypatch.setenv("PYTHONPATH", str(HERE / "macos"))


def run(*command, cwd=ROOT):
    """Run a command that has to succeed, and return its output."""
    ran = subprocess.run(command, cwd=cwd, capture_output=True, text=True, check=False)
    assert ran.returncode == 0, ran.stdout + ran.stderr
    return ran.stdout


def python(*arguments, cwd=ROOT):
    """Run Python, and return its output."""
    return run(sys.executable, *arguments, cwd=cwd)


def test_the_imitation_refuses_a_second_bind():
    """Linux allows it if both sockets have SO_REUSEADDR, and neither listens."""
    assert python("-c", SECOND_BIND) == "EADDRINUSE\n"


def test_the_readme_s_commands_work(tmp_path):
    """They start `octopii dev`, three nodes and a worker."""
    assert "3" in run_script(script_from_page("README.md"), tmp_path).splitlines()


def test_dev_learns_that_its_node_is_ready(tmp_path):
    """The node reports that through a socket, and only then does `octopii dev` start the program."""
    bind, http = free_addresses(2)
    printed = run(OCTOPII, "dev", "--bind", bind, "--http", http, "--", "echo", "the program runs", cwd=tmp_path)
    assert "the program runs" in printed.splitlines()


@pytest.mark.xdist_group("processors")
def test_the_demo_ends_well():
    """This is the command of `make demo`, with a shorter run."""
    assert "lost 0, applied twice 0" in run(OCTOPII, "demo", "--seconds", "0.5")


def test_the_example_project_passes_its_tests(tmp_path):
    """They start clusters with the fixture `octopii_cluster`."""
    ignored = shutil.ignore_patterns(".*", "__pycache__")
    project = shutil.copytree(ROOT / "examples/metering", tmp_path / "project", ignore=ignored)
    assert " passed" in python("-m", "pytest", cwd=project)


def test_a_stall_is_not_blamed_on_the_host():
    """The node cannot measure its threads, so it does not claim that none of them ran."""
    assert python("-c", STALL) == "node 7: was blocked for 2.0 s: this system does not tell which thread ran\n"


def test_a_reset_connection_is_no_fault_of_the_http_server(tmp_path):
    """macOS refuses options for such a socket. The server does not warn, and serves the next client."""
    printed = python("-c", RESET_BEFORE_ACCEPT, tmp_path)
    assert "cannot accept" not in printed
    assert "status 200" in printed


def test_a_volume_without_holes_keeps_its_space(tmp_path):
    """It answers with ENOTSUP. This also shows that the branches are forced."""
    assert python("-c", WITHOUT_HOLES, tmp_path / "file") == "False True False\n"


@pytest.mark.xdist_group("processors")
def test_logs_and_restarts_work(tmp_path):
    """The tests of Walrus pass, and those that kill, restart and restore real nodes."""
    options = ["--assert=plain", "--randomly-seed=1", f"--basetemp={tmp_path}", "-n", "2", "-m", "not heavy"]
    assert " passed" in python("-m", "pytest", *options, *TESTS)
