"""The disk space that a node uses, compared with `du`."""

import itertools
import os
import re
import subprocess
import threading
from pathlib import Path

import pytest

from octopii import BlockingNode, Config, StateMachine
from octopii.cli.status import format_size
from octopii.http.metrics import MetricsWriter
from octopii.node import disk_usage
from octopii.node.disk_usage import DiskGauge
from octopii.node.scratch import SCRATCH_NAME
from tests.cli.processes import invoke
from tests.support.waiting import wait_until

FILE_BYTES = 4 << 20


class Files(StateMachine):
    """A command writes a file."""

    def apply(self, command):
        Path(self.scratch_dir, command.decode()).write_bytes(os.urandom(FILE_BYTES))
        return b""

    def snapshot(self):
        return b""

    def restore(self, data):
        pass


@pytest.fixture
def config(tmp_path, monkeypatch):
    monkeypatch.setattr(disk_usage, "MIN_PAUSE_SECONDS", 0.01)
    return Config(bind_addr="127.0.0.1:0", data_dir=tmp_path / "data", is_initial_leader=True, disk_low_water_bytes=0)


def wait_until_it_equals_du(node, *paths):
    def is_equal():
        lines = subprocess.run(["du", "-sk", *paths], capture_output=True, check=True).stdout.splitlines()
        used = sum(int(line.split()[0]) for line in lines) << 10
        return abs((node.status["disk"]["used"] or 0) - used) < 64 << 10  # `du` also counts the folders

    wait_until(is_equal)


def test_the_files_of_the_state_machine_count(config):
    with BlockingNode(config, Files()) as node:
        for name in "ab":
            node.propose(name)
            wait_until_it_equals_du(node, config.data_dir)


def test_a_file_with_two_names_counts_once(config):
    with BlockingNode(config, files := Files()) as node:
        node.propose("a")
        Path(files.scratch_dir, "link").hardlink_to(Path(files.scratch_dir, "a"))
        node.propose("b")
        wait_until_it_equals_du(node, config.data_dir)


def test_on_another_disk_only_the_own_files_count(config, tmp_path):
    other = tmp_path / "other disk"
    other.mkdir()
    (other / "foreign").write_bytes(os.urandom(FILE_BYTES))
    Path(config.data_dir).mkdir()
    Path(config.data_dir, SCRATCH_NAME).symlink_to(other)
    with BlockingNode(config, Files()) as node:
        node.propose("a")
        wait_until_it_equals_du(node, config.data_dir, *other.glob("octopii-*"))


def test_the_metrics_and_the_command_have_the_figure(config):
    with BlockingNode(config, Files()) as node:
        node.propose("a")
        wait_until_it_equals_du(node, config.data_dir)
        status = node.status
        table = invoke("status", "--cluster", node.address).stdout.decode()
    (sample,) = re.findall(rb"\noctopii_disk_used_bytes (\S+)", MetricsWriter().write(status, None, []))
    assert float(sample) == status["disk"]["used"] > FILE_BYTES
    heading, row = table.splitlines()[:2]
    assert row[: heading.index("  disk free")].endswith(format_size(status["disk"]["used"]))


def test_a_stop_does_not_wait_for_any_number_of_files(tmp_path):
    has_begun = threading.Event()

    def endless():
        has_begun.set()
        return itertools.repeat(tmp_path.stat())

    gauge = DiskGauge(endless, name="gauge")
    gauge.start()
    has_begun.wait()
    gauge.stop()
    assert gauge.used_bytes is None


def test_a_stop_does_not_wait_for_a_volume_that_hangs(monkeypatch):
    monkeypatch.setattr(disk_usage, "STOP_SECONDS", 0.01)
    has_begun, has_ended, may_end = threading.Event(), threading.Event(), threading.Event()

    def hanging():
        has_begun.set()
        may_end.wait(30)
        has_ended.set()
        return iter(())

    gauge = DiskGauge(hanging, name="gauge")
    gauge.start()
    has_begun.wait()
    gauge.stop()
    assert not has_ended.is_set()
    may_end.set()
