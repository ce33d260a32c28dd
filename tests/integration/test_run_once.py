"""Programs of `examples/` that run something once, on several processes and hosts."""

import os
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from tests.node.cluster import free_addresses
from tests.support.waiting import wait_long

pytestmark = pytest.mark.integration

EXAMPLES = Path(__file__).resolve().parents[2] / "examples"
INTERVAL_SECONDS = 0.25


def runs_in(path: Path) -> list[int]:
    """The runs of the job, in the order of their start."""
    return [int(line.split()[0]) for line in path.read_text().splitlines()] if path.exists() else []


def wait_for_runs(path: Path, count: int) -> None:
    """Wait for `count` more runs."""
    goal = len(runs_in(path)) + count
    wait_long(lambda: len(runs_in(path)) >= goal)


def test_the_job_of_a_web_application_runs_once_per_interval(tmp_path: Path, start_cluster) -> None:
    """Two hosts with two workers each: no run is skipped or repeated, also over restarts and the loss of a node."""
    servers = start_cluster()
    invoices = tmp_path / "invoices.txt"
    environment = os.environ | {
        "OCTOPII_CLUSTER": servers.cluster,
        "INTERVAL_SECONDS": str(INTERVAL_SECONDS),
        "INVOICES": str(invoices),
    }
    hosts = []

    def start_host() -> str:
        host, port = free_addresses(1)[0].split(":")
        command = [sys.executable, "-m", "uvicorn", "web_application:app", "--workers", "2", "--port", port]
        hosts.append(subprocess.Popen(command, cwd=EXAMPLES, env=environment))
        return f"http://{host}:{port}/"

    try:
        urls = [start_host(), start_host()]
        wait_for_runs(invoices, 8)
        for host in hosts[:2]:  # one of them leads
            host.terminate()
            host.wait(30)
            urls.append(start_host())
            wait_for_runs(invoices, 8)
        servers.servers[1].close()
        wait_for_runs(invoices, 8)
        with urllib.request.urlopen(urls[2]) as response:
            assert b"worker" in response.read()
    finally:
        for host in hosts:
            host.terminate()
            host.wait(30)
    runs = runs_in(invoices)
    assert runs == list(range(runs[0], runs[0] + len(runs)))


def test_a_script_of_cron_works_once_a_day(tmp_path: Path, start_cluster) -> None:
    """Five hosts start it at the same time, and one more later."""
    servers = start_cluster()
    report = tmp_path / "report.txt"
    environment = os.environ | {"OCTOPII_CLUSTER": servers.cluster, "REPORT": str(report)}
    command = [sys.executable, str(EXAMPLES / "nightly_report.py")]
    processes = [subprocess.Popen(command, env=environment, stdout=subprocess.PIPE) for _ in range(5)]
    shown = [process.communicate(timeout=60)[0] for process in processes]
    shown.append(subprocess.run(command, env=environment, capture_output=True, check=True, timeout=60).stdout)
    assert sorted(shown) == [b"another host has written the report\n"] * 5 + [b"wrote the report\n"]
    assert len(report.read_text().splitlines()) == 1
