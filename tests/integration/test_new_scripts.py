"""Deploys of new scripts in real processes: their archive, a replaced standby, and a script that never ends."""

import contextlib
import shutil
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii import BlockingClient
from tests.integration import scripted_shop
from tests.integration.rollouts import wait_for
from tests.integration.scripted_shop import Shop
from tests.integration.tills import open_tills
from tests.support.processes import TIMEOUT_SECONDS

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

ENDLESS = 0
"""The price of the program whose script never ends."""


@pytest.fixture
def shops(tmp_path):
    shutil.copy(scripted_shop.__file__, tmp_path)
    with open_tills(tmp_path, machine="scripted_shop:Shop") as shops:
        shops.call(Shop.fill)
        shops.call(Shop.sell)
        yield shops


@contextlib.contextmanager
def selling(shops):
    """Sell during the block. Then check that each node has each sale once, with the backfill in the earlier ones."""
    is_over = threading.Event()

    def sell():
        with BlockingClient(shops.cluster, timeout=TIMEOUT_SECONDS) as client:
            while not is_over.wait(0.05):
                yield client.call(Shop.sell)

    with ThreadPoolExecutor(1) as pool:
        sold = pool.submit(list, sell())
        try:
            yield
        finally:
            is_over.set()
    for node in shops.addresses:
        wait_for(lambda node=node: shops.status(node)["deploy"]["state"], "active")
        sales = shops.call(Shop.sales, node)
        assert [number for number, *_ in sales] == [1, *sold.result()]
        assert {(price, note) for _, price, note in sales} == {(100, "early"), (90, None)}


def roll(shops, nodes):
    for node in nodes:
        shops.serve([node], 90)


def logs_of(shops):
    return "".join(path.read_text() for path in shops.directory.glob("*.log"))


def test_archive_restores_the_state_after_a_precopied_script(shops):
    with selling(shops):
        roll(shops, (3, 2))
        wait_for(lambda: shops.status(3)["deploy"]["state"], "active")
        roll(shops, (1,))
    assert "is pre-copying the latest commands" in logs_of(shops)
    sales = shops.call(Shop.sales)
    shops.wait_for_archive()
    shops.kill()
    for node in shops.addresses:
        shutil.rmtree(shops.directory / f"node-{node}")
    shops.serve(shops.addresses, 90, "--restore", shops.archive)
    assert [shops.call(Shop.sales, node) for node in shops.addresses] == [sales] * 3


def test_standby_may_be_replaced_by_an_empty_node(shops):
    with selling(shops):
        roll(shops, (3,))
        shops.stop([3])
        assert shops.run("member", "remove", 3).returncode == 0
        shutil.rmtree(shops.directory / "node-3")
        roll(shops, (3, 2))
        wait_for(lambda: shops.status(2)["deploy"]["state"], "active")
        roll(shops, (1,))


def start_endless_script(shops):
    shops.stop([3])
    server = shops.spawn(3, ENDLESS)
    server.wait_for_log("is running the script Shop.schema[1]")
    return server


def test_status_names_a_running_script(shops):
    start_endless_script(shops)
    status = shops.run("status")
    assert b"node 3 is running the script Shop.schema[1]" in status.stdout + status.stderr


def test_stop_ends_a_script_and_the_earlier_program_returns(shops):
    assert start_endless_script(shops).end() == 0
    shops.serve([3], 100)
    assert shops.call(Shop.sales, 3) == [[1, 100]]
