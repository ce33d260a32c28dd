"""The files in `deploy/` are valid, and agree with the commands, exit codes and metrics that exist."""

import configparser
import json
import re
import shlex
import shutil
import signal
import socket
import subprocess
from pathlib import Path
from typing import Any

import pytest
import typer
import yaml  # type: ignore[import-untyped]

from octopii import Config
from octopii.cli.app import app
from octopii.cli.exit_codes import FINAL
from octopii.cli.serve import grace_seconds
from octopii.cli.systemd import ServiceNotifier
from octopii.own_entry import find_entry
from octopii.version import __version__
from tests.integration.software import require
from tests.node.cluster import free_addresses
from tests.support.processes import OCTOPII, Server

ROOT = Path(__file__).resolve().parents[2]
DEPLOY = ROOT / "deploy"
UNIT = (DEPLOY / "octopii.service").read_text(encoding="utf-8")


def parse_serve(words: list[str]) -> dict[str, Any]:
    """Parse the arguments of `octopii serve` with its own parser, and return their values."""
    assert words[0] == "serve"
    command: Any = typer.main.get_command(app)
    with command.get_command(None, "serve").make_context("serve", words[1:]) as context:
        return dict(context.params)


def service() -> configparser.SectionProxy:
    """Return the section `Service` of the systemd unit."""
    unit = configparser.ConfigParser(interpolation=None)
    unit.optionxform = str  # type: ignore[assignment,method-assign]
    unit.read_string(UNIT)
    return unit["Service"]


def test_the_unit_starts_a_node() -> None:
    """The command of the systemd unit is valid, with the packages that operations.md installs.

    It restarts a node where that helps, and gives it the time to stop.
    """
    section = service()
    program, *words = shlex.split(section["ExecStart"])
    assert words.pop() == "$OCTOPII_OPTIONS"
    assert program.endswith("/octopii")
    assert parse_serve(words)["log_format"] == "json"
    assert parse_serve(words)["http"]
    assert "pip install './octopii[http]'" in (ROOT / "docs/operations.md").read_text(encoding="utf-8")
    assert [int(code) for code in section["RestartPreventExitStatus"].split()] == sorted(FINAL)
    assert int(section["TimeoutStopSec"]) == grace_seconds(Config())


@pytest.mark.skipif(shutil.which("systemd-analyze") is None, reason="needs systemd-analyze")
def test_systemd_accepts_the_unit(tmp_path: Path) -> None:
    """`systemd-analyze verify` finds nothing to complain about."""
    unit = tmp_path / "octopii.service"
    unit.write_text(UNIT.replace("/opt/octopii/bin/octopii", str(OCTOPII)), encoding="utf-8")
    ran = subprocess.run(["systemd-analyze", "verify", unit], capture_output=True, text=True, check=False)
    assert (ran.returncode, [line for line in ran.stderr.splitlines() if "octopii" in line]) == (0, [])


def test_the_nodes_of_the_compose_file_are_one_cluster() -> None:
    """Each service is a valid `octopii serve` that finds itself in the member list, and one builds the image."""
    compose = yaml.safe_load((DEPLOY / "compose.yaml").read_text(encoding="utf-8"))
    nodes = {name: one for name, one in compose["services"].items() if name.startswith("node")}
    for name, one in nodes.items():
        options = parse_serve(shlex.split(one["command"]))
        config = Config(members=options["members"], bind_addr=options["bind"], insecure=options["insecure"])
        assert list(config.members) == [f"{each}:5001" for each in nodes]
        assert one["stop_grace_period"] == f"{grace_seconds(config):g}s"
        assert find_entry(config, one["hostname"]) == f"{name}:5001"
        assert options["http"].endswith(one["ports"][0].rpartition(":")[2])
        assert str(options["data_dir"]).startswith(one["volumes"][0].partition(":")[2])
        assert one["volumes"][0].partition(":")[0] in compose["volumes"]
    policies = [("build" in one, one["pull_policy"]) for one in nodes.values()]
    assert policies == [(True, "build"), (False, "never"), (False, "never")]


@pytest.mark.integration
def test_compose_accepts_its_file() -> None:
    """`docker-compose config` has neither an error nor a warning."""
    command = [require("docker-compose"), "--file", str(DEPLOY / "compose.yaml"), "config", "--quiet"]
    ran = subprocess.run(command, capture_output=True, text=True, check=False)
    assert (ran.returncode, ran.stderr) == (0, "")


def test_the_chart_fits_the_image() -> None:
    """It has the version of the package, and its pods have the numeric user of the Dockerfile."""
    chart = yaml.safe_load((DEPLOY / "helm/Chart.yaml").read_text(encoding="utf-8"))
    assert chart["version"] == chart["appVersion"] == __version__
    security = yaml.safe_load((DEPLOY / "helm/values.yaml").read_text(encoding="utf-8"))["podSecurityContext"]
    users = re.findall(r"^USER (.*)$", (DEPLOY / "Dockerfile").read_text(encoding="utf-8"), re.MULTILINE)
    assert users == [f"{security['runAsUser']}:{security['runAsGroup']}"]


def test_the_image_starts_a_node() -> None:
    """The default command of the Dockerfile is valid, and everything that it copies is in its context."""
    text = (DEPLOY / "Dockerfile").read_text(encoding="utf-8")
    (command,) = re.findall(r"^CMD (.*)$", text, re.MULTILINE)
    options = parse_serve(json.loads(command))
    assert options["bind"] == "0.0.0.0:5001"
    kept = re.findall(r"^!([\w.]+)", (DEPLOY / "Dockerfile.dockerignore").read_text(encoding="utf-8"), re.MULTILINE)
    assert {"src", "pyproject.toml", "constraints.txt", "README.md", "LICENSE", "examples"} <= set(kept)
    assert all((ROOT / name).exists() for name in kept)


def test_alerts_use_metrics_that_exist() -> None:
    """Every metric of the alerts is in the table of docs/status.md, which another test compares with the code."""
    table = re.findall(
        r"^\| `(octopii_\w+)[^|]*\| (\w+) \|", (ROOT / "docs/status.md").read_text("utf-8"), re.MULTILINE
    )
    known = {name for name, _ in table} | {f"{name}_bucket" for name, kind in table if kind == "histogram"}
    alerts = yaml.safe_load((DEPLOY / "alerts.yml").read_text(encoding="utf-8"))
    rules = [rule for group in alerts["groups"] for rule in group["rules"]]
    used = {name for rule in rules for name in re.findall(r"octopii_\w+", rule["expr"])}
    assert len(used) > 5
    assert used <= known
    assert all(rule["annotations"].keys() == {"summary", "action"} for rule in rules)


@pytest.mark.integration
def test_prometheus_accepts_its_configuration() -> None:
    """`promtool` accepts the configuration and the alerts."""
    ran = subprocess.run(
        [require("promtool"), "check", "config", DEPLOY / "prometheus.yml"], capture_output=True, check=False
    )
    assert ran.returncode == 0, ran.stderr


def test_systemd_learns_when_a_node_is_ready(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A node reports that it is ready, that it works, and that it stops within a time that follows its settings."""
    [address] = free_addresses(1)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(30.0)
        monkeypatch.setenv("NOTIFY_SOCKET", str(tmp_path / "notify"))
        server = Server(["--bind", address, "--data-dir", tmp_path / "node", "--initial-leader"], tmp_path / "log")
        (tmp_path / "node.toml").write_text('stop_timeout = "5m"')
        server.add("--config", tmp_path / "node.toml")
        try:
            server.start()
            while "READY=1" not in (lines := systemd.recv(4096).decode().splitlines()):
                assert "WATCHDOG=1" in lines
            assert any(line.startswith("STATUS=leader in term") for line in lines)
            assert server.end(signal.SIGTERM) == 0
            while "STOPPING=1" not in lines:
                lines = systemd.recv(4096).decode().splitlines()
            assert "EXTEND_TIMEOUT_USEC=315000000" in lines
        finally:
            server.close()


def test_a_node_that_lags_is_not_ready(tmp_path: Path) -> None:
    """Systemd counts a node as started once it has caught up and votes. The text says what it waits for."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(30.0)
        notifier = ServiceNotifier({"NOTIFY_SOCKET": str(tmp_path / "notify")})
        status = {"leader": 0, "caught_up": False, "failure": None, "role": "follower", "term": 3}
        status |= {"started": False, "not_ready": ["it is not a voter yet"], "warnings": {}}
        status["deploy"] = {"state": "active"}
        for change, expected in (
            ({}, "WATCHDOG=1\nSTATUS=waits for a leader: a majority of the voters has to run"),
            ({"leader": 2}, "WATCHDOG=1\nSTATUS=catches up with leader 2"),
            ({"caught_up": True}, "WATCHDOG=1\nSTATUS=follower in term 3; it is not a voter yet"),
            ({"started": True, "not_ready": []}, "WATCHDOG=1\nREADY=1\nSTATUS=follower in term 3"),
            ({}, "WATCHDOG=1"),
        ):
            status |= change
            notifier.report(status)
            assert systemd.recv(4096).decode() == expected


def test_a_message_that_did_not_reach_systemd_is_sent_again(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    """Without READY, systemd would end a node that works. The log output names the error once."""
    notifier = ServiceNotifier({"NOTIFY_SOCKET": str(tmp_path / "notify")})
    status = {"leader": 2, "caught_up": True, "failure": None, "role": "follower", "term": 3}
    status |= {"started": True, "not_ready": [], "warnings": {}, "deploy": {"state": "active"}}
    for _ in range(2):
        notifier.report(status)
    with socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as systemd:
        systemd.bind(str(tmp_path / "notify"))
        systemd.settimeout(30.0)
        notifier.report(status)
        assert systemd.recv(4096).decode() == "WATCHDOG=1\nREADY=1\nSTATUS=follower in term 3"
    assert caplog.text.count("cannot notify systemd") == 1
