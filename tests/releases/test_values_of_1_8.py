"""A log of release 1.8 with commands that fail from cluster version 10 on: they break a bound, or lose a time zone."""

import os
import subprocess
import sys
from datetime import time

import pytest

from octopii import ApplyFailed
from octopii.version import STORED_BOUNDS_VERSION
from tests.releases.commits import ROOT, unpack_source
from tests.releases.history import require_history
from tests.releases.pharmacy import Pharmacy
from tests.releases.stored import running
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

WRITE_LOG = """
import os, sys
from octopii.testing.cluster import LocalCluster
from tests.releases.pharmacy import Pharmacy

with LocalCluster(Pharmacy, nodes=1, directory=sys.argv[1]) as cluster:
    cluster.client.call(Pharmacy.sell, "aspirin", 50)
    cluster.client.call(Pharmacy.open)
    os._exit(0)  # a clean stop would take a snapshot
"""


@pytest.fixture(scope="module")
def client(tmp_path_factory):
    require_history("1.8")
    unpack_source("1.8", source := tmp_path_factory.mktemp("source"))
    directory = tmp_path_factory.mktemp("data")
    environment = os.environ | {"PYTHONPATH": str(source)}
    subprocess.run([sys.executable, "-c", WRITE_LOG, directory], cwd=ROOT, env=environment, timeout=120, check=True)
    with running(Pharmacy, directory, nodes=1) as cluster:
        wait_until(lambda: cluster.leader.status["cluster_version"] >= STORED_BOUNDS_VERSION)
        yield cluster.client


def test_stock_that_1_8_has_overdrawn_can_be_refilled_but_no_other_can_be_overdrawn(client):
    with pytest.raises(ApplyFailed, match=r"Drug\.left would break its bounds"):
        client.call(Pharmacy.sell, "insulin", 50)
    client.call(Pharmacy.sell, "aspirin", -10)
    assert client.call(Pharmacy.show)[0] == [-30, 10]


def test_command_that_has_lost_a_zone_under_1_8_replays_but_now_has_to_name_the_zone(client):
    with pytest.raises(ApplyFailed, match="would arrive without its zone"):
        client.call(Pharmacy.open)
    assert client.call(Pharmacy.show)[1] == 1
    assert client.call(Pharmacy.open_with_zone_name) == (time(9), "Europe/Berlin")
