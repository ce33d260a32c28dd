"""Gives odd values to every parameter of every command. None may raise, or send an escape code to a terminal."""

import contextlib
import io
import logging
import random
import sys
from collections.abc import Iterator
from typing import Any

import pytest
import typer

from octopii.cli.app import app
from octopii.machines import KvStateMachine
from octopii.walrus import Walrus
from tests.cli.screen import Screen
from tests.node.cluster import free_addresses

ESCAPE = "\x1b]0;title\x07"
HUGE = ["9" * 30, str(1 << 63), "inf"]
ODD = ["", " ", "0", "-1", "nan", "1,5", "é²", "caf\udce9", f"a{ESCAPE}\nb", "x" * 5000, "9" * 5000, "a=", ".:.", *HUGE]

ENDLESS = {"demo", "dev", "wal demo"}
"""Commands that run for long with any value."""

MORE_WORDS = {
    "serve": ["--bind", "127.0.0.1:0", "--restore", "missing"],
    "worker": ["--queue", "missing"],
    "kv watch": ["--prefix", "--after", "0"],
    "lock": ["--wait", "1"],
    "sim": ["--seed", "1", "--seconds", "0.01", "--members", "1"],
    "sql": ["SELECT 1"],
}
"""What ends a command that would go on."""


def commands(command: Any, path: str = "") -> Iterator[tuple[str, Any]]:
    if not hasattr(command, "list_commands"):
        yield path, command
        return
    for name in command.list_commands(None):
        yield from commands(command.get_command(None, name), f"{path} {name}".strip())


def command_lines(path: str, command: Any, usual: dict[str, list[str]]) -> Iterator[list[str]]:
    """Yield command lines in which one parameter has an odd value."""
    arguments = [one for one in command.params if one.param_type_name == "argument" and one.required]
    options = [one for one in command.params if one.param_type_name == "option"]
    start = [*path.split(), *MORE_WORDS.get(path, ())]
    for one in options:
        if one.required or one.name == "timeout":
            start += [one.opts[0], *usual[one.name]]
    given = [usual.get(one.name, ["1"])[0] for one in arguments]
    for value in ODD:
        yield [*start, f"--{value}x", *given]
        if path != "lock":  # it would be an argument of the program
            yield [*start, "--", *given, value]
        for at in range(len(given)):
            yield [*start, "--", *given[:at], value, *given[at + 1 :]]
        for one in options:
            takes_long = one.metavar == "DURATION" and value in (*HUGE, "9" * 5000)
            if not one.is_flag and not takes_long:
                yield [*start, one.opts[0], *[value] * one.nargs, "--", *given]


def fault(words: list[str]) -> str | None:
    """Run a command on a terminal, and say what is wrong with its end."""
    screen, status = Screen(), None
    screen.reconfigure(errors="backslashreplace")
    with contextlib.redirect_stdout(screen), contextlib.redirect_stderr(screen):
        try:
            app(words)
        except SystemExit as end:
            status = end.code
        except Exception as error:  # noqa: BLE001
            return repr(error)[:200]
        finally:
            logging.disable(logging.NOTSET)  # `octopii sim` silences its process
    if ESCAPE[:2] in screen.text:
        return "an escape code"
    return "status 1" if words[0] == "kv" and status == 1 and "there is no key" not in screen.text else None


@pytest.mark.parametrize("sample", [60, pytest.param(None, marks=[pytest.mark.heavy, pytest.mark.timeout(900)])])
def test_no_value_ends_in_a_traceback(octopii_cluster, tmp_path, monkeypatch, sample) -> None:
    """Nor does it reach the terminal as it is, or pass for a missing key."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    (unused,) = free_addresses(1)
    monkeypatch.setenv("OCTOPII_CLUSTER", cluster.addresses[1])
    monkeypatch.setattr(sys, "path", [*sys.path])
    monkeypatch.setattr("octopii.client.api.kv.BlockingKeyValueStore.watch_prefix", no_changes)
    logger = logging.getLogger("octopii")
    for name, value in {"handlers": [], "propagate": True, "level": logger.level}.items():
        monkeypatch.setattr(logger, name, value)  # `octopii serve` changes them
    with Walrus(tmp_path / "log") as log:
        log.append("topic", b"entry")
    usual = {
        "timeout": ["0.05"],
        "address": [unused],
        "replacement": ["2", unused],
        "command": ["true"],
        "keep": ["1"],
        "method": ["examples.inventory:Inventory.count"],
        "modules": ["json"],
        "name": ["client-a"],
        "path": [str(tmp_path / "log")],
        "state_machine": ["examples.inventory:Inventory"],
        "to": ["salvaged"],
    }
    lines = [
        words
        for path, command in commands(typer.main.get_command(app))
        if path not in ENDLESS
        for words in command_lines(path, command, usual)
    ]
    faults = {}
    for number, words in enumerate(lines if sample is None else random.Random(1).sample(lines, sample)):
        (tmp_path / str(number)).mkdir()
        monkeypatch.chdir(tmp_path / str(number))
        monkeypatch.setattr(sys, "stdin", io.TextIOWrapper(io.BytesIO(b"\xff[{"), "utf-8"))
        if found := fault(words):
            faults[ascii([word[:30] for word in words])] = found
        if words[:2] == ["deploy", "pause"]:
            cluster.client.resume_commands(force=True)
    assert not faults, "\n".join(f"{words}: {found}" for words, found in faults.items())


def no_changes(kv: Any, prefix: str, *, after: int | None) -> list[Any]:
    """Stands for a watch, which would not end."""
    return []
