"""Clients on Windows, simulated by windows/sitecustomize.py, with a node on Linux."""

import os
import subprocess
import sys
from pathlib import Path

import pytest

from octopii.sql import SqliteStateMachine
from tests.cli.processes import invoke, octopii, one_line
from tests.support.processes import TIMEOUT_SECONDS

pytestmark = pytest.mark.integration

HERE = Path(__file__).parent
WINDOWS = {"PYTHONPATH": str(HERE / "windows")}

IMPORT_ALL = """
import importlib, pkgutil, octopii
from octopii import *
for module in pkgutil.walk_packages(octopii.__path__, "octopii."):
    if not module.name.endswith("__main__") and ".django." not in module.name:  # those need a project, or Django 6
        importlib.import_module(module.name)
"""

COMMANDS = """
import shlex, sys
from octopii.cli.app import app
for line in sys.argv[1:]:
    assert not app(shlex.split(line), standalone_mode=False), line
"""


def python(*arguments, cwd, **environment):
    """Run Python as on Windows."""
    command, environment = [sys.executable, *arguments], {**os.environ, **WINDOWS, **environment}
    return subprocess.run(
        command, cwd=cwd, env=environment, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
    )


def test_every_module_can_be_imported(tmp_path):
    """So can the plugin, which pytest loads in every project."""
    ran = python("-c", IMPORT_ALL, cwd=tmp_path)
    assert ran.returncode == 0, ran.stderr


def test_programs_use_keys_locks_jobs_and_sql(octopii_cluster, tmp_path):
    """They connect by a host name, which takes more of the event loop than an IP address."""
    address = octopii_cluster(SqliteStateMachine, nodes=1).addresses[1]
    ran = python(HERE / "windows/clients.py", address.replace("127.0.0.1", "localhost"), cwd=tmp_path)
    assert (ran.stdout, ran.stderr) == ("42\nblue\n[(7,)]\n", "")


def test_the_commands_of_clients_work(octopii_cluster, tmp_path):
    """The backup is intact on Linux."""
    address = octopii_cluster(SqliteStateMachine, nodes=1).addresses[1]
    lines = ["--help", "status", "member list", "kv put colour blue", "kv get colour", "locks", "job list"]
    lines += ["sql 'create table seen (n)'", "sql .dump", "snapshot save backup"]
    lines += ["certs init", "certs issue client-web", "certs revoke client-web"]
    ran = python("-c", COMMANDS, *lines, cwd=tmp_path, OCTOPII_CLUSTER=address)
    assert ran.returncode == 0, ran.stderr
    assert "blue" in ran.stdout
    assert "CREATE TABLE seen" in ran.stdout
    assert invoke("migrate", tmp_path / "backup").returncode == 0  # it verifies the checksums


@pytest.mark.parametrize("command", ["serve --initial-leader", "demo", "wal verify .", "lock door -- true"])
def test_a_command_that_needs_unix_says_so(command, tmp_path):
    """It names the remedy, and leaves no files."""
    ran = octopii(*command.split(), cwd=tmp_path, environment=WINDOWS)
    assert "Windows" in one_line(ran)
    assert "WSL" in one_line(ran)
    assert not os.listdir(tmp_path)


@pytest.mark.parametrize("code", ["BlockingNode(Config(data_dir='node'))", "walrus.Walrus('log')"])
def test_a_node_or_log_in_a_program_says_that_it_needs_unix(code, tmp_path):
    """It leaves no files."""
    ran = python("-c", f"from octopii import BlockingNode, Config, walrus; {code}", cwd=tmp_path)
    assert "ConfigError" in ran.stderr.splitlines()[-1]
    assert "needs Linux or macOS" in ran.stderr
    assert not os.listdir(tmp_path)
