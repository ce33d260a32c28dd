"""A migration of release 1.8 does not say how it gets enums. Its data opens without an edit, and with either choice."""

import contextlib
import json
import os
import signal
from unittest import mock

import pytest
from msgspec.msgpack import decode, encode

from octopii import BlockingClient
from octopii.version import ENUM_CHOICE_VERSION
from tests.cli.processes import invoke, octopii
from tests.support.mixed_releases import releases, start, statuses
from tests.support.processes import TIMEOUT_SECONDS, Servers
from tests.support.waiting import wait_until

__all__ = ["releases"]  # a fixture

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

MACHINE = ("--state-machine", "shop:Shop")
FIRST = """
from enum import StrEnum
from octopii import Replicated, command, migrates

class Status(StrEnum):
    OPEN = "open"
    PAID = "paid"

class Shop(Replicated):
    orders: list[Status]

    @command
    def add(self, status: Status) -> list[Status]:
        self.orders.append(status)
        return self.orders
"""
MIGRATION = """
    snapshot_version = 2

    @migrates(from_version=1, {})
    def keep_paid(self, state):
        return dict(orders=[each for each in state["orders"] if each == {}])
"""
RELEASED = FIRST + MIGRATION.format("", "'PAID'")
MISTAKEN = FIRST + MIGRATION.format("", "Status.PAID")
WITH_NAMES = FIRST + MIGRATION.format("enums='names'", "'PAID'")
WITH_MEMBERS = FIRST + MIGRATION.format("enums=[Status]", "Status.PAID")


@pytest.fixture
def select(tmp_path_factory, releases):
    """Return a function that gives the environment for a source of the class, with 1.8 or the present release."""

    def select(source, *, is_old=False):
        directory = tmp_path_factory.mktemp("program")
        (directory / "shop.py").write_text(source)
        return {"PYTHONPATH": os.pathsep.join([str(directory), *[releases["1.8"]["PYTHONPATH"]] * is_old])}

    return select


def add(cluster, status):
    with BlockingClient(cluster.cluster) as client:
        return decode(client.propose(encode(["add", [status]]), timeout=TIMEOUT_SECONDS))


@pytest.fixture
def cluster(tmp_path, select):
    """A node of 1.8 with two orders, and an archive."""
    with contextlib.closing(Servers(tmp_path, 1, extra=(*MACHINE, "--archive", tmp_path / "archive"))) as cluster:
        start(cluster, 1, select(FIRST, is_old=True))
        cluster.wait_until_all_ready()
        add(cluster, "open")
        add(cluster, "paid")
        yield cluster


def kill_and_start(cluster, environment):
    cluster.servers[1].end(signal.SIGKILL)
    with mock.patch.dict(os.environ, environment):
        cluster.servers[1].start()


def orders_in(source, environment):
    ran = octopii("state", source, *MACHINE, environment=environment)
    assert ran.returncode == 0, ran.stderr
    return json.loads(ran.stdout)["orders"]


def test_a_completed_deploy_survives_kills_without_an_edit_and_then_takes_the_edit(cluster, select):
    start(cluster, 1, select(RELEASED, is_old=True))
    assert add(cluster, "open") == ["paid", "open"]
    kill_and_start(cluster, select(RELEASED))
    cluster.wait_until_all_ready()
    wait_until(lambda: statuses(cluster)[0]["cluster_version"] >= ENUM_CHOICE_VERSION, "it is active", TIMEOUT_SECONDS)
    assert add(cluster, "paid") == ["paid", "open", "paid"]
    kill_and_start(cluster, select(RELEASED))
    assert add(cluster, "open") == ["paid", "open"] * 2
    start(cluster, 1, select(WITH_NAMES))
    assert add(cluster, "paid") == ["paid", "open"] * 2 + ["paid"]


def test_an_archive_with_a_completed_deploy_opens_without_an_edit(cluster, select, tmp_path):
    start(cluster, 1, select(RELEASED, is_old=True))
    add(cluster, "open")

    def is_complete():
        return invoke("history", tmp_path / "archive", "--json").stdout.count(b'"add"') == 3

    wait_until(is_complete, "the archive has all writes", TIMEOUT_SECONDS, pause=0.2)
    cluster.servers[1].end(signal.SIGKILL)
    assert orders_in(tmp_path / "archive", select(RELEASED)) == ["paid", "open"]


def test_a_backup_opens_without_an_edit_and_with_either_choice(cluster, select, tmp_path):
    backup = tmp_path / "backup"
    assert invoke("snapshot", "save", backup, "--cluster", cluster.cluster).returncode == 0
    assert [orders_in(backup, select(source)) for source in (RELEASED, WITH_NAMES, WITH_MEMBERS)] == [["paid"]] * 3

    (tmp_path / "restored").mkdir()
    options = (*MACHINE, "--restore", backup)
    with contextlib.closing(Servers(tmp_path / "restored", 1, extra=options, has_member_list=True)) as restored:
        start(restored, 1, select(RELEASED))
        assert add(restored, "open") == ["paid", "open"]
        kill_and_start(restored, select(RELEASED))
        assert add(restored, "paid") == ["paid", "open", "paid"]


def test_a_stopped_deploy_stays_stopped_until_it_asks_for_members(cluster, select):
    server = cluster.servers[1]
    assert server.end() == 0
    for is_old in (True, False):
        with mock.patch.dict(os.environ, select(MISTAKEN, is_old=is_old)):
            server.spawn()
        assert server.wait_for_exit() != 0
    assert "with enums=[YourEnum] in @migrates" in server.log
    with mock.patch.dict(os.environ, select(WITH_MEMBERS)):
        server.start()
    assert add(cluster, "open") == ["paid", "open"]
