"""The examples in the help of each command are valid."""

import itertools
import re
import shlex
from pathlib import Path
from typing import Any

import pytest
import typer

from octopii.cli.app import app
from tests.cli.processes import octopii
from tests.manual.reference import commands
from tests.node.cluster import free_addresses
from tests.support.processes import Server

EXAMPLES = [
    shlex.split(line.replace("\\\n", ""))
    for line in re.findall(r"^ +octopii ((?:.*\\\n)*.*)$", commands(), re.MULTILINE)
]


@pytest.mark.slow_variants
@pytest.mark.parametrize("words", EXAMPLES, ids=" ".join)
def test_an_example_is_a_valid_command(words: list[str]) -> None:
    """The parser accepts the options and arguments of each example."""
    command: Any = typer.main.get_command(app)
    words = list(itertools.takewhile(lambda word: word not in ("<", ">", "|"), words))
    name = ""
    while hasattr(command, "get_command"):
        name = words.pop(0)
        command = command.get_command(None, name)
    command.make_context(name, words).close()


@pytest.mark.slow
def test_the_first_steps_work(tmp_path: Path) -> None:
    """The first example of `octopii --help` works, here on a free port."""
    [address] = free_addresses(1)
    examples = re.findall(r"^ +octopii (.*)$", octopii("--help").stdout.decode(), re.MULTILINE)
    serve, propose, query = map(shlex.split, examples)
    environment = {"OCTOPII_CLUSTER": address}
    options = [word.replace("127.0.0.1:5001", address) for word in serve[1:]]
    server = Server([*options, "--bind", address], tmp_path / "log", cwd=tmp_path)
    try:
        server.start()
        assert octopii(*propose, environment=environment).returncode == 0
        assert octopii(*query, environment=environment).stdout == b"blue"
    finally:
        server.close()
