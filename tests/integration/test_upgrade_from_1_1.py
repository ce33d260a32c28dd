"""A running cluster of release 1.1 is upgraded, and then deploys by a switch of programs."""

import os
import subprocess
import sys

import pytest

from octopii import BlockingClient
from octopii.version import CLUSTER_VERSION
from tests.integration.rollouts import Customer, Rollout, assert_all_have, marks, receipts, release, wait_for
from tests.integration.shop import Shop
from tests.support.mixed_releases import (
    releases,  # noqa: F401  (a fixture)
    versions,
)
from tests.support.processes import TIMEOUT_SECONDS

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

OLD_CLIENT = """
import itertools, json, select, sys
from octopii import BlockingClient, ClientLimits, ConnectionSettings
from shop import Shop

limits = ClientLimits(connection=ConnectionSettings(follow_leader=False))
address = sys.argv[1]
with BlockingClient(address, timeout=60) as moving, BlockingClient(address, timeout=60, limits=limits) as pinned:
    for number, client in enumerate(itertools.cycle((moving, pinned))):
        print(client.call(Shop.order, number), flush=True)
        if select.select([sys.stdin], [], [], 0.02)[0]:
            break
"""


def test_a_cluster_is_upgraded_goes_back_half_way_and_then_deploys(tmp_path, releases):  # noqa: F811
    """No call fails or counts twice, and a lock is kept. The clients of 1.1 know only the node that changes first."""
    old, upgraded = release(tmp_path, base=releases["1.1"]), release(tmp_path)
    with Rollout(tmp_path) as cluster, BlockingClient(cluster.cluster, timeout=TIMEOUT_SECONDS) as client:
        cluster.create(old, is_named=False)
        with client.lock("upgrade"), Customer(client) as customer:
            for environment, node_ids in ((upgraded, (3, 2)), (old, (2, 3))):
                cluster.roll(environment, node_ids)
                client.transfer_leader(3)  # the others get entries of this release
                customer.wait_for_orders()
                assert versions(cluster) == [2] * 3
            cluster.roll(upgraded)
            wait_for(cluster.states, ["active"] * 3)
        assert versions(cluster) == [CLUSTER_VERSION] * 3

        fixed, answers = release(tmp_path, "b"), []
        command = [sys.executable, "-c", OLD_CLIENT, cluster.addresses[3]]
        with subprocess.Popen(
            command, env=os.environ | old, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        ) as caller:
            for node_id in (3, 2, 1):
                answers.append(caller.stdout.readline().strip())
                cluster.restart(node_id, fixed)
                count = len(client.call(Shop.listed)) + 4
                wait_for(lambda count=count: caller.poll() or len(client.call(Shop.listed)) >= count, True)
            caller.stdin.close()
            answers += caller.stdout.read().split()
        assert (caller.returncode, marks(answers)) == (0, "ab")
        assert_all_have(cluster, customer.accepted + answers)
        assert receipts(client) == customer.accepted + answers


def test_members_with_three_code_hashes_are_upgraded_and_keep_serving(tmp_path, releases):  # noqa: F811
    """They warn that the log names no program, until they all have the same code."""
    hosts = {node_id: f"\nHOST = {node_id}\n" for node_id in (1, 2, 3)}
    with Rollout(tmp_path) as cluster, BlockingClient(cluster.cluster, timeout=TIMEOUT_SECONDS) as client:
        cluster.create(
            *(release(tmp_path, suffix=each, base=releases["1.1"]) for each in hosts.values()), is_named=False
        )
        assert len({cluster.status(node_id)["state_machine"]["code"] for node_id in hosts}) == 3
        with Customer(client) as customer:
            for node_id in (3, 2, 1):
                cluster.restart(node_id, release(tmp_path, suffix=hosts[node_id]))
            wait_for(lambda: "names no program" in cluster.status(3)["warnings"].get("program", ""), True)
            assert (versions(cluster), cluster.states()) == ([CLUSTER_VERSION] * 3, ["unnamed"] * 3)
            customer.wait_for_orders()
            cluster.roll(release(tmp_path, suffix=hosts[1]), (3, 2))
            wait_for(cluster.states, ["active"] * 3)
            customer.wait_for_orders()
        assert_all_have(cluster, customer.accepted)
