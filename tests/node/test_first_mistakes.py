"""The errors of a first program with an embedded node name the mistake."""

import fcntl

import pytest

from octopii import BlockingNode, LogInUse
from tests.cli.shop import Shop, config_for


def test_a_second_node_is_told_that_this_process_has_the_first(tmp_path):
    """A notebook cell that runs twice has no other process to stop."""
    with BlockingNode(config_for(tmp_path), Shop()), pytest.raises(LogInUse, match=r"of this process.*shutdown\(\)"):
        BlockingNode(config_for(tmp_path), Shop()).start()


def test_a_node_that_has_stopped_is_not_blamed_for_the_lock(tmp_path):
    """Somebody else has taken the directory since."""
    with BlockingNode(config_for(tmp_path), Shop()):
        pass
    with (tmp_path / "lock").open() as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        with pytest.raises(LogInUse, match="stop the process"):
            BlockingNode(config_for(tmp_path), Shop()).start()


def test_the_method_of_an_instance_is_refused_with_its_name(tmp_path):
    """The error shows what to write instead."""
    shop = Shop()
    with BlockingNode(config_for(tmp_path), shop) as node, pytest.raises(TypeError, match=r"write `Shop\.order`"):
        node.call(shop.order, "tea")
