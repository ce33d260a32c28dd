"""A real node with an archive in a directory: what it does at its start and at its stop."""

import re
import shlex

import pytest

from octopii import BlockingNode, ConfigError, NoLeader
from octopii.backup.stores import DirectoryStore
from octopii.cli.restore import Restore
from octopii.node import driver
from octopii.testing.cluster import LocalCluster
from tests.cli.processes import invoke
from tests.cli.shop import MACHINE, Shop, config_for, state
from tests.support.waiting import wait_long


def stop_during_an_outage(tmp_path, failures):
    """Archive one order, and acknowledge another whose upload fails that many times. Return the settings."""
    (tmp_path / "archive").mkdir()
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
    (archive := tmp_path / ("5f" * 16)).mkdir()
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
    (archive := tmp_path / "archive").mkdir()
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


# --- a directory that is not mounted ----------------------------------------------------------------------------------

MISSING = "its directory is missing (mount it, or create it for a new cluster"


def wait_for_warning(node, key, text):
    wait_long(lambda: text in node.status["warnings"].get(key, ""), detail=lambda: node.status["warnings"])


def wait_until_archived(node):
    index = node.read_index()
    wait_long(lambda: (node.status["archive"]["index"] or 0) >= index, detail=lambda: node.status["warnings"])


def test_an_empty_node_waits_until_the_directory_is_created(tmp_path, caplog):
    archive = tmp_path / "volume" / "shop"
    with BlockingNode(config_for(tmp_path / "node", archive=archive), Shop()) as node:
        wait_for_warning(node, "waiting", MISSING)
        wait_long(lambda: MISSING in caplog.text)
        assert MISSING in node.status["not_ready"][0]
        assert not archive.parent.exists()
        archive.mkdir(parents=True)
        node.call(Shop.order, "tea")


def test_an_empty_node_finds_the_data_once_the_directory_is_mounted(tmp_path):
    (volume := tmp_path / "volume").mkdir()
    with BlockingNode(config_for(tmp_path / "lost", archive=volume), Shop()) as node:
        wait_until_archived(node)
    with BlockingNode(config_for(tmp_path / "empty", archive=tmp_path / "mounted"), Shop()) as node:
        wait_for_warning(node, "waiting", MISSING)
        volume.rename(tmp_path / "mounted")
        wait_for_warning(node, "waiting", "creates no empty one")


def test_a_member_serves_without_the_directory_and_continues_its_archive_later(tmp_path):
    """It writes nothing onto the bare mount point, which an empty node would take for the real archive."""
    (archive := tmp_path / "archive").mkdir()
    config = config_for(tmp_path / "node", archive=archive, archive_interval=0.01)
    with BlockingNode(config, Shop()) as node:
        wait_until_archived(node)
    archive.rename(tmp_path / "unmounted")
    with BlockingNode(config, Shop()) as node:
        node.call(Shop.order, "tea")
        wait_for_warning(node, "archive", MISSING)
        assert not archive.exists()
        (tmp_path / "unmounted").rename(archive)
        wait_until_archived(node)
        assert node.status["archive"]["gaps"] == 0


def test_a_snapshot_does_not_create_the_directory(tmp_path):
    """The volume may go away between the leader's survey and its upload."""
    with pytest.raises(OSError, match=re.escape(MISSING)):
        DirectoryStore(str(tmp_path / "archive"), None).write("history/generation/snapshot", [b"x"], 1)
    assert not (tmp_path / "archive").exists()


def test_a_test_cluster_creates_the_directory(tmp_path):
    with LocalCluster(directory=tmp_path, nodes=1, archive=tmp_path / "archives" / "shop") as cluster:
        wait_until_archived(cluster.leader)


def test_a_restore_creates_the_directory_but_a_later_start_with_its_option_does_not(tmp_path):
    with BlockingNode(config_for(tmp_path / "old"), Shop()) as node:
        node.call(Shop.order, "tea")
    assert invoke("snapshot", "export", tmp_path / "old", tmp_path / "backup", *MACHINE).returncode == 0
    config = config_for(tmp_path / "new", archive=tmp_path / "archive")
    Restore(str(tmp_path / "backup"), b"", ()).prepare(config, ())
    assert (tmp_path / "archive").is_dir()
    (tmp_path / "archive").rmdir()
    Restore(str(tmp_path / "backup"), b"", ()).prepare(config, ())
    assert not (tmp_path / "archive").exists()
