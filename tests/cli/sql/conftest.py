"""The fixture `shell`."""

from collections.abc import Callable
from pathlib import Path

import pytest

from octopii.sql import SqliteStateMachine
from octopii.testing.cluster import LocalCluster
from tests.cli.sql.databases import Shell


@pytest.fixture
def shell(octopii_cluster: Callable[..., LocalCluster], tmp_path: Path) -> Shell:
    """Return a shell on an empty database, which runs in `tmp_path`."""
    return Shell(octopii_cluster(SqliteStateMachine, nodes=1), tmp_path)
