"""A plugin for the pytest of an application. It records the outcomes, and leads the tests to the database of this run.

The tests for SQLAlchemy create many databases, with URLs that they build themselves. So in a run on Octopii, the URL
`sqlite://` gets Octopii's dialect, and a node for each database.
"""

import gc
import json
import os
import subprocess
import sys
import tempfile
from contextlib import ExitStack
from pathlib import Path

import dj_database_url
import pytest
from django.conf import settings
from django.db import connections
from sqlalchemy.dialects import registry

from octopii import NoFsync
from octopii.sql import SqliteStateMachine
from octopii.sql.dialect import LockingDialect
from octopii.testing.cluster import LocalCluster

_nodes = {}  # by the path of the file, or by the dialect of a database in memory
_shared = set()  # the keys of the nodes that several tests use


def _start_node(path):
    """Return the address of a new node, and what stops it. If the file has content, the node gets a copy."""
    stack = ExitStack()
    directory = stack.enter_context(tempfile.TemporaryDirectory())
    cluster = LocalCluster(SqliteStateMachine, nodes=1, directory=directory, fsync_schedule=NoFsync())
    address = stack.enter_context(cluster).addresses[1]
    if path is not None and path.exists() and path.stat().st_size:
        subprocess.run([sys.executable, "-m", "octopii", "sql", "--cluster", address, f".restore {path}"], check=True)
    return address, stack


class NodeForEachFile(LockingDialect):
    supports_statement_cache = True

    def create_connect_args(self, url):
        path = None if url.database in (None, "", ":memory:") else Path(url.database).absolute()
        key = path or self
        if key not in _nodes:
            _nodes[key] = _start_node(path)
        return super().create_connect_args(url.set(database=_nodes[key][0]))


dj_database_url.register("octopii", "octopii.django.db")
if "octopii" in os.environ["SUITE_ENGINE"]:
    registry.register("sqlite", __name__, "NodeForEachFile")


def pytest_collection_modifyitems(items):
    """Leave out the tests that need a fixture in `SUITE_WITHOUT_FIXTURE`, and keep Django's databases in files."""
    items[:] = [each for each in items if os.environ.get("SUITE_WITHOUT_FIXTURE") not in each.fixturenames]
    for connection in connections.all() if settings.configured else ():
        assert connection.settings_dict["ENGINE"] == os.environ["SUITE_ENGINE"]
        connection.settings_dict["TEST"]["NAME"] = os.path.join(tempfile.gettempdir(), f"{connection.alias}.db")


@pytest.hookimpl(wrapper=True)
def pytest_fixture_setup(fixturedef):
    """Keep the nodes of a fixture that outlasts its test."""
    before = set(_nodes)
    try:
        return (yield)
    finally:
        if fixturedef.scope != "function":
            _shared.update(_nodes.keys() - before)


def pytest_runtest_logfinish():
    """Stop the nodes of a test. A session that it has left open must not roll back later, on another node's thread."""
    if _nodes.keys() - _shared:
        gc.collect()
    for key in _nodes.keys() - _shared:
        _nodes.pop(key)[1].close()


def pytest_unconfigure():
    """Stop the other nodes."""
    _shared.clear()
    pytest_runtest_logfinish()


def pytest_runtest_logreport(report):
    """Write a line as tests/django/suite_settings.py does."""
    if report.failed or (report.passed and report.when == "call"):
        with open(os.environ["SUITE_RESULTS"], "a", encoding="utf-8") as file:
            print(json.dumps([report.nodeid, report.outcome, report.longreprtext[-500:]]), file=file)
