"""The fixture `archive`: all that is left of a node that ran the class in `shop.py`."""

import shutil

import pytest

from octopii import BlockingNode
from octopii.node import driver
from tests.cli.shop import NAMES, Shop, config_for
from tests.support.waiting import wait_long


@pytest.fixture(scope="module")
def archive(tmp_path_factory):
    """The archive of a node whose disk is lost. Only its stops have uploaded the orders."""
    path = tmp_path_factory.mktemp("lost")
    (path / "archive").mkdir()
    config = config_for(path / "node", archive=path / "archive", archive_interval=3600)
    # The name of the program would begin a second generation, whose snapshot may or may not have the first order.
    with BlockingNode(config_for(path / "node"), Shop()) as node:
        wait_long(lambda: node.status["deploy"]["state"] == "active")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(driver, "FLUSH_SECONDS", 30.0)
        with BlockingNode(config, Shop()) as node:
            wait_long(lambda: node.status["archive"]["index"])
        for name in NAMES:
            with BlockingNode(config, Shop()) as node:
                node.call(Shop.order, name)
    shutil.rmtree(path / "node")
    return path / "archive"
