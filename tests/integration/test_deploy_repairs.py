"""Real processes in the deploys that need more than a switch: installed packages, outdated snapshots, a lost host."""

import os
import re
import signal
import subprocess
from pathlib import Path
from unittest import mock

import pytest

from octopii import BlockingClient, CommandError
from tests.cli.processes import octopii
from tests.integration.rollouts import Rollout, assert_all_have, release, wait_for
from tests.integration.shop import Shop
from tests.program.installed_packages import package
from tests.support.processes import OCTOPII, TIMEOUT_SECONDS

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]


def with_rules(directory, step):
    """Return a release whose rule is in a package that pip has installed from a directory, always as version 1.0."""
    environment = release(directory, suffix="\n\nimport shop_rules\nSTEP = shop_rules.STEP\n")
    site = Path(environment["PYTHONPATH"], "site-packages")
    for name, text in package("shop-rules", "1.0", {"shop_rules.py": f"STEP = {step}"}, url="file:///rules").items():
        (site / name).parent.mkdir(parents=True, exist_ok=True)
        (site / name).write_text(text)
    return {"PYTHONPATH": os.pathsep.join([*environment.values(), str(site)])}


def test_an_installed_package_is_deployed_like_code(tmp_path):
    """The status names it, and an export is refused with packages that accept a command which was rejected."""
    lenient, strict = with_rules(tmp_path, 1), with_rules(tmp_path, 2)
    with Rollout(tmp_path) as cluster, BlockingClient(cluster.cluster) as client:
        cluster.create(lenient)
        cluster.restart(3, strict)
        assert client.call(Shop.order, 1) == "a1"
        shown = " ".join(octopii("status", "--cluster", cluster.cluster).stdout.decode().split())
        assert re.search(
            r"package shop-rules is 1.0 \(source \w+\) on nodes 1, 2 but 1.0 \(source \w+\) on node 3", shown
        )
        cluster.restart(2, strict)
        with pytest.raises(CommandError):
            client.call(Shop.order, 3)
        client.call(Shop.order, 4)
        assert_all_have(cluster, ["a1", "a4"])
        cluster.servers[2].end(signal.SIGKILL)
    for name, environment in (("same", strict), ("other", lenient)):
        with mock.patch.dict(os.environ, environment):
            ran = octopii("snapshot", "export", tmp_path / "node-2", tmp_path / name, "--state-machine", "shop:Shop")
        assert ran.returncode == (2 if name == "other" else 0), ran.stderr
        assert (b"may lead to another state" in ran.stderr) == (name == "other")


CANCEL = """
    @command
    def cancel(self) -> None:
        self.orders.pop()
"""
FAILING_MIGRATION = """
    snapshot_version = 2

    @migrates(from_version=1)
    def check(self, state):
        assert "a13" not in state["orders"], "an unlucky order"
        return state
"""


def test_a_node_exits_only_while_the_present_state_does_not_load_and_a_lost_host_can_be_removed(tmp_path):
    """Each step is what the message before it says. A start that waits for the state ends at a signal."""
    old, new = release(tmp_path, suffix=CANCEL), release(tmp_path, "b", suffix=CANCEL + FAILING_MIGRATION)
    with Rollout(tmp_path) as cluster, BlockingClient(cluster.cluster) as client:
        cluster.create(old)
        for number in (1, 13):
            client.call(Shop.order, number)
        assert_all_have(cluster, ["a1", "a13"])
        third = cluster.servers[3]
        assert third.end() == 0
        with mock.patch.dict(os.environ, new):
            third.spawn()
            assert third.process.wait(TIMEOUT_SECONDS) == 2
            third.close()
            failed_line = re.escape('`assert "a13" not in state["orders"], "an unlucky order"`')
            cause = rf"an unlucky order\. It failed at {failed_line} \(.*/shop\.py:\d+\)"
            assert re.search(f"{cause}; the present state of the cluster", third.log)
            assert cluster.request(1, "POST", "/v1/call/cancel", "{}")[0] == 200
            cluster.servers[1].end(signal.SIGKILL)
            cluster.servers[2].process.send_signal(signal.SIGSTOP)
            third.spawn()
            wait_for(lambda: third.log.count("asks the other members for their state"), 2)
            assert third.end() == 0
            cluster.servers[2].process.send_signal(signal.SIGCONT)
            third.start()
        wait_for(lambda: "member remove" in str(cluster.status(3)["not_ready"]), True)
        advice = re.search(r"octopii (member remove \d)", cluster.status(3)["not_ready"][0])[1]
        subprocess.run([OCTOPII, *advice.split(), "--cluster", cluster.cluster], check=True, stdin=subprocess.DEVNULL)
        cluster.wait_until_ready(3)
        assert client.call(Shop.order, 2) == "a2"
        cluster.restart(2, new)
        assert (client.call(Shop.order, 3), client.call(Shop.listed)) == ("b3", ["a1", "a2", "b3"])
