"""Tests of the faults of sick nodes, and a short run with them."""

import asyncio
import contextlib
import math
import os
import subprocess
import sys

import pytest

from octopii.sim import check_history
from tests.chaos.cluster import ROOT
from tests.chaos.machine import chaos_model
from tests.chaos.namespaces import available
from tests.chaos.sick import costs, syncs
from tests.chaos.sick.delays import Delay, NoEffect
from tests.chaos.sick.network import NameServer
from tests.chaos.sick.processes import starved
from tests.chaos.sick.run import SickReport
from tests.support.waiting import wait_until


def test_a_fault_that_reaches_nothing_is_an_error(tmp_path):
    """A wait during an earlier fault is no proof either."""
    delay = Delay(tmp_path, os.getpid(), "work")
    with delay.on(0):
        delay.wait()
    ended = subprocess.Popen(["true"])
    ended.wait()
    for fault in (delay.on(1), starved(ended), NameServer().hanging("node-1")):
        with pytest.raises(NoEffect), fault:
            pass


def test_a_failed_call_is_counted_and_fails_the_run(monkeypatch):
    """The report still says that nothing was lost."""
    monkeypatch.setattr(costs, "FAULT_SECONDS", 1e-6)
    cost = costs.Cost()
    asyncio.run(cost.measure([lambda: asyncio.sleep(0, True), lambda: asyncio.sleep(0, False)]))
    assert (cost.failed, len(cost.seconds)) == (1, 2)

    report = SickReport(nodes=3, network="none", seed=1, minutes=1.0, verdict=check_history([], chaos_model()))
    assert report.passed
    report.outages.append("a call has failed")
    assert not report.passed
    assert "nothing lost: yes.\n- a call has failed" in report.text()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("kind", "name", "hangs"),
    [(syncs.SYNC, "log", True), (syncs.SNAPSHOT, "snapshot-1", True), (syncs.SNAPSHOT, "log", False)],
)
def test_a_sync_of_any_program_hangs_until_the_fault_ends(tmp_path, kind, name, hangs):
    """A hanging snapshot leaves other files alone."""
    if not syncs.can_delay_syncs():
        pytest.skip("this needs Linux 5.19")
    (tmp_path / name).touch()
    command = [*syncs.prefix(tmp_path), "sh", "-c", 'read line; exec sync "$0"', tmp_path / name]
    outcome = contextlib.nullcontext() if hangs else pytest.raises(NoEffect)
    process = subprocess.Popen(command, stdin=subprocess.PIPE)
    with process, outcome, Delay(tmp_path, process.pid, kind).on(math.inf):
        process.stdin.close()
        wait_until(lambda: process.poll() is not None or any(tmp_path.glob("*.waited")), "the sync begins", 60)
        with contextlib.suppress(subprocess.TimeoutExpired):
            process.wait(0.3)
        assert (process.returncode is None) == hangs
    assert process.returncode == 0


@pytest.mark.timeout(300)
@pytest.mark.heavy
def test_a_short_run_with_a_slow_leader_passes():
    """It has its own process, because it leaves the host's network."""
    if not (available() and syncs.can_delay_syncs()):
        pytest.skip("this needs root, iproute2 and Linux 5.19")
    command = [sys.executable, "-m", "tests.chaos", "--fault=slow syncs", "--minutes=0", "--rate=20", "--seed=1"]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stdout + done.stderr
    assert "| slow syncs | 0 of " in done.stdout
