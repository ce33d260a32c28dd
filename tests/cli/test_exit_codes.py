"""Every command has the exit codes of the reference, and prints JSON if it prints data."""

import signal
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest
import typer
from typer.testing import CliRunner, Result

from octopii.cli.app import app
from octopii.cli.exit_codes import (
    EXCEPTIONS,
    EXIT_FAILED,
    EXIT_INTERRUPTED,
    EXIT_NOT_APPLIED,
    EXIT_UNAVAILABLE,
    EXIT_USAGE,
    FINAL,
    MEANINGS,
    exit_code_for,
)
from octopii.errors import CallTimeout, ConfigError, CorruptLogError, LogInUse, NoLeader, RemovedNode
from octopii.walrus import Walrus
from tests.node.cluster import free_addresses
from tests.support.processes import OCTOPII, TIMEOUT_SECONDS

CLUSTER_COMMANDS = {
    "call": ["examples.inventory:Inventory.count", "item=apples"],
    "compact": [],
    "deploy pause": [],
    "deploy resume": [],
    "job cancel": ["--all"],
    "job list": [],
    "job pause": ["mail"],
    "job resume": ["mail"],
    "job retry": ["1"],
    "job show": ["1"],
    "job status": [],
    "job workers": [],
    "kv delete": ["a"],
    "kv export": [],
    "kv get": ["a"],
    "kv import": [],
    "kv put": ["a", "1"],
    "kv range": [],
    "kv watch": ["a"],
    "lock": ["--wait", "0.2", "name", "--", "true"],
    "locks": [],
    "member add": ["4", "127.0.0.1:5004"],
    "member leave": ["4"],
    "member list": [],
    "member promote": ["4"],
    "member remove": ["4"],
    "member set": ["127.0.0.1:5001"],
    "member replace": ["3", "--with", "4", "127.0.0.1:5004"],
    "propose": ["SET a 1"],
    "query": ["GET a"],
    "snapshot create": [],
    "snapshot save": ["no-file"],
    "sql": ["SELECT 1"],
    "state": ["--state-machine", "examples.inventory:Inventory"],
    "status": [],
    "transfer-leader": ["2"],
}
"""The commands that call a cluster, with valid arguments."""

KEY = '{"key": "a", "value": "1"}\n'
"""A line for `kv import`."""

WITHOUT_JSON = {"demo", "dev", "kv export", "lock", "migrate", "serve", "wal demo", "worker"}
"""Commands that print no data, or only JSON."""


def _commands(command: Any, words: tuple[str, ...] = ()) -> Iterator[tuple[str, Any]]:
    if not hasattr(command, "list_commands"):
        yield " ".join(words), command
        return
    for name in command.list_commands(None):
        yield from _commands(command.get_command(None, name), (*words, name))


COMMANDS = dict(_commands(typer.main.get_command(app)))


def run(name: str, *arguments: object, data: str = "") -> Result:
    """Run a command in this process."""
    return CliRunner().invoke(app, [*name.split(), *map(str, arguments)], prog_name="octopii", input=data)


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", COMMANDS)
def test_an_unknown_option_is_a_usage_error(name: str) -> None:
    """Every command exits with 2 for an option that it does not have, and names the option."""
    ran = run(name, "--no-such-option")
    assert ran.exit_code == EXIT_USAGE
    assert "--no-such-option" in ran.stderr


@pytest.mark.parametrize("name", COMMANDS)
def test_commands_that_print_data_have_json(name: str) -> None:
    """Every command but those that print no data has `--json`."""
    options = {option for parameter in COMMANDS[name].params for option in parameter.opts}
    assert ("--json" in options) == (name not in WITHOUT_JSON)


def test_every_command_of_a_cluster_is_tested() -> None:
    """`CLUSTER_COMMANDS` has each command with the option `--cluster`, except `worker`, which waits for its cluster."""
    found = {n for n, c in COMMANDS.items() if any("--cluster" in parameter.opts for parameter in c.params)}
    assert found == {*CLUSTER_COMMANDS, "worker"}


@pytest.mark.parametrize("name", CLUSTER_COMMANDS)
def test_no_reachable_node_means_not_applied(name: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If no node replies, every command exits with 3, and says so with the address. For `lock`, 3 means "held"."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("octopii.client.api.locks.TRY_SECONDS", 0.2)
    [address] = free_addresses(1)
    ran = run(name, "--cluster", address, "--timeout", 0.2, *CLUSTER_COMMANDS[name], data=KEY)
    assert ran.exit_code == (EXIT_UNAVAILABLE if name == "lock" else EXIT_NOT_APPLIED), ran.stderr
    assert ran.stdout == ""
    assert address in ran.stderr
    assert len([line for line in ran.stderr.splitlines() if line.startswith("octopii: ")]) == 1


@pytest.mark.parametrize("name", ["wal topics", "wal dump", "wal tail", "wal verify"])
def test_a_corrupt_log_is_status_1(name: str, tmp_path: Path) -> None:
    """The commands that read a log exit with 1 if what they should show is corrupt."""
    with Walrus(tmp_path) as log:
        log.append_for_topic("topic", b"needle" * 100)
    assert run(name, tmp_path).exit_code == 0
    for file in tmp_path.rglob("*"):
        if file.is_file() and b"needle" in (data := file.read_bytes()):
            file.write_bytes(data.replace(b"needle", b"noodle"))
    assert run(name, tmp_path).exit_code == (0 if name == "wal topics" else EXIT_FAILED)


def test_a_watch_ends_with_ctrl_c() -> None:
    """`status --watch` goes on without a reachable node, until Ctrl-C ends it with 130 and no message."""
    [address] = free_addresses(1)
    command = [str(OCTOPII), "status", "--watch", "--cluster", address]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        while "has no leader" not in process.stdout.readline():
            assert process.poll() is None
        process.send_signal(signal.SIGINT)
        _, errors = process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode == EXIT_INTERRUPTED
    assert errors == ""


@pytest.mark.slow
def test_a_closed_pipe_is_no_error(tmp_path: Path) -> None:
    """If `head` has read enough, the command ends with 0 and without a message."""
    with Walrus(tmp_path) as log:
        log.batch_append_for_topic("topic", [b"x" * 90] * 5000)
    command = [str(OCTOPII), "wal", "dump", str(tmp_path)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE) as process:
        assert process.stdout is not None
        assert process.stderr is not None
        process.stdout.readline()
        process.stdout.close()
        assert process.stderr.read() == b""
        assert process.wait(TIMEOUT_SECONDS) == 0


def test_a_restart_helps_unless_an_operator_has_to_act() -> None:
    """Wrong settings, refusals and corruption are final. A locked log or a lost leader are not."""
    final = [ConfigError("", field=None), RemovedNode(""), CorruptLogError("", path="")]
    assert {exit_code_for(error) for error in final} == set(FINAL)
    assert not {exit_code_for(error) for error in (LogInUse("", path=""), NoLeader(""), CallTimeout(""))} & set(FINAL)


def test_every_exit_code_has_a_meaning() -> None:
    """The table of the reference explains every exit code."""
    assert {code for _, code in EXCEPTIONS} <= MEANINGS.keys()
