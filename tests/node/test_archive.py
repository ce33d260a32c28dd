"""A real node with an archive in a directory: what it does at its start and at its stop."""

import re
import shlex

import pytest

from octopii import BlockingNode, ConfigError, NoLeader
from octopii.backup.stores import DirectoryStore
from octopii.node import driver
from tests.cli.processes import invoke
from tests.cli.shop import MACHINE, Shop, config_for, state
from tests.support.waiting import wait_long


def stop_during_an_outage(tmp_path, failures):
    """Archive one order, and acknowledge another whose upload fails that many times. Return the settings."""
    config = config_for(tmp_path / "the node", archive=tmp_path / "archive", archive_interval=0.01)
    write, left = DirectoryStore.write, [OSError("it is away")] * failures

    def fail(*arguments):
        if left:
            raise left.pop()
        write(*arguments)

    with pytest.MonkeyPatch.context() as patch, BlockingNode(config, Shop()) as node:
        node.call(Shop.order, "tea")
        wait_long(lambda: (node.status["archive"]["index"] or 0) >= node.status["applied_index"])
        patch.setattr(DirectoryStore, "write", fail)
        node.call(Shop.order, "milk")
        wait_long(lambda: len(left) < failures)
    return config


@pytest.mark.integration
def test_a_stop_tries_again_although_the_ticks_have_ended(tmp_path, monkeypatch, caplog):
    """Nothing but the time tells it that the pause after a failure is over."""
    monkeypatch.setattr(driver, "FLUSH_SECONDS", 30.0)
    stop_during_an_outage(tmp_path, failures=2)
    assert list(state(tmp_path / "archive")) == ["tea", "milk"]
    assert "may lack" not in caplog.text


@pytest.mark.integration
def test_both_remedies_of_a_stop_without_the_last_entries_work(tmp_path, monkeypatch, caplog):
    """The export has the missing order, and so has the archive after another start."""
    monkeypatch.setattr(driver, "FLUSH_SECONDS", 0.0)
    config = stop_during_an_outage(tmp_path, failures=1000)
    assert list(state(tmp_path / "archive")) == ["tea"]
    (command,) = re.findall(r"may lack entries \d+ to \d+ .* octopii (snapshot export .*) FILE", caplog.text)
    assert invoke(*shlex.split(command), tmp_path / "backup", *MACHINE).returncode == 0
    assert list(state(tmp_path / "backup")) == ["tea", "milk"]
    monkeypatch.setattr(driver, "FLUSH_SECONDS", 30.0)
    with BlockingNode(config, Shop()) as node:
        wait_long(lambda: node.status["archive"]["index"])
    assert list(state(tmp_path / "archive")) == ["tea", "milk"]


def test_a_node_refuses_a_history_as_its_archive(tmp_path):
    """The error names the archive. A directory whose name merely looks like a history is accepted."""
    archive = tmp_path / ("5f" * 16)
    with BlockingNode(config_for(tmp_path / "old", archive=archive), Shop()) as node:
        wait_long(lambda: node.status["archive"]["index"])
        history = archive / node.status["archive"]["history"]
    files = sorted(archive.rglob("*"))
    config = config_for(tmp_path / "new", archive=f"{history}/")
    with (
        pytest.raises(ConfigError, match=f"one history of an archive.* such as {archive}$"),
        BlockingNode(config, Shop()),
    ):
        pass
    assert (sorted(archive.rglob("*")), (tmp_path / "new").exists()) == (files, False)
    with BlockingNode(config_for(tmp_path / "old", archive=archive), Shop()) as node:
        wait_long(lambda: node.status["archive"]["index"])


def test_an_embedded_node_on_an_empty_volume_tells_its_caller_of_the_archive(tmp_path):
    """The error names both remedies."""
    archive = tmp_path / "archive"
    with BlockingNode(config_for(tmp_path / "lost", archive=archive), Shop()) as node:
        wait_long(lambda: node.status["archive"]["index"])
    with BlockingNode(config_for(tmp_path / "empty", archive=archive), Shop()) as node:
        wait_long(lambda: "creates no empty one" in node.status["warnings"].get("waiting", ""))
        with pytest.raises(NoLeader, match=f"--restore {archive}.*another prefix"):
            node.call(Shop.order.options(timeout=0.3), "tea")


def test_a_file_that_is_named_like_a_history_does_not_delay_a_first_start(tmp_path):
    """Such a name may be the hash of anything."""
    (tmp_path / "archive").mkdir()
    (tmp_path / "archive" / ("5f" * 16)).touch()
    with BlockingNode(config_for(tmp_path / "data", archive=tmp_path / "archive"), Shop()) as node:
        node.call(Shop.order, "tea")
