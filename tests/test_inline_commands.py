"""The `octopii` commands that stand inside a sentence exist, and go to a cluster that their page has started.

Most of them are only named, as in "`octopii status` warns", so the parser of the real command line checks them.
`tests/integration/test_shell_blocks.py` also runs those that are complete.
"""

import re
import shlex
from collections.abc import Iterator
from typing import Any

import pytest
import typer.main

from octopii.cli.app import app
from tests.documents import DOCUMENTS, ROOT, parse_blocks

DEFAULT_ADDRESS = "127.0.0.1:5001"
_OCTOPII = typer.main.get_command(app)
_COMMAND = re.compile(r"(?:^|\| )octopii\s+")
_PLACEHOLDER = re.compile(r"[A-Z][A-Z:_]*|module:Class|\.\.\.|-")
_ADDRESS = re.compile(r"\b\d+\.\d+\.\d+\.\d+:\d+")


def inline_commands(text: str) -> list[tuple[int, str]]:
    """Return the line number and the text of each command in backticks."""
    prose = re.sub(r"(?ms)^ *```.*?^ *```", lambda block: "\n" * block[0].count("\n"), text)
    spans = [(prose.count("\n", 0, span.start()) + 1, span[1]) for span in re.finditer(r"`([^`]+)`", prose)]
    return [(line, span.replace("\n", " ")) for line, span in spans if _COMMAND.search(span)]


def words_of(typed: str) -> list[str]:
    """Return the words after `octopii`, up to a pipe or a program that it starts."""
    return shlex.split(re.split(r"\s(?:--|\\?\||[<>])\s", _COMMAND.split(typed, maxsplit=1)[1])[0])


def find_command(words: list[str]) -> tuple[Any, list[str]]:
    """Return the subcommand that the words name, or None if there is no such subcommand, and the remaining words."""
    command: Any = _OCTOPII
    while words and hasattr(command, "get_command") and not words[0].startswith(("-", "...")):
        command, words = command.get_command(typer.Context(command), words[0]), words[1:]
    return command, words


def is_complete(typed: str) -> bool:
    """Whether a reader could paste it: it is more than a name, has no placeholder, and lacks no argument."""
    command, rest = find_command(words_of(typed))
    if command is None or not (rest or "|" in typed) or any(map(_PLACEHOLDER.fullmatch, rest)):
        return False
    try:
        given, _, _ = command.make_parser(typer.Context(command)).parse_args(rest)
    except typer.TyperException:  # an option is named without its value
        return False
    return all(given.get(each.name) is not None for each in command.params if each.required)


def started_addresses(text: str) -> set[str]:
    """Return the addresses of the nodes that the page starts in its shell blocks, unless it sets OCTOPII_CLUSTER."""
    commands = [command for block in parse_blocks("", text) for command in block.commands]
    if any(command.startswith("export OCTOPII_CLUSTER=") for command in commands):
        return set()
    nodes = [command for command in commands if command.startswith("octopii serve")]
    return {(re.findall(r"--bind (\S+)", command) or [DEFAULT_ADDRESS])[0] for command in nodes}


def problems(text: str) -> Iterator[str]:
    """Yield what would go wrong if a reader typed the inline commands of a page."""
    started = started_addresses(text)
    for _, typed in inline_commands(text):
        command, rest = find_command(words_of(typed))
        if command is None:
            yield f"{typed}: no such command"
            continue
        known = {"--help", *(name for each in command.params for name in (*each.opts, *each.secondary_opts))}
        options = [word.split("=")[0] for word in rest if re.match(r"--?[a-z]", word)]
        yield from (f"{typed}: no option {option}" for option in options if option not in known)
        if started and is_complete(typed) and "--cluster" in known:
            cluster = rest[rest.index("--cluster") + 1] if "--cluster" in rest[:-1] else DEFAULT_ADDRESS
            if not started & set(_ADDRESS.findall(cluster)):
                yield f"{typed}: goes to {cluster}, but the page's nodes are at {', '.join(sorted(started))}"


def test_the_inline_commands_of_all_pages_can_be_typed() -> None:
    """Their subcommands and options exist, and their addresses are those of the page's nodes."""
    texts = {str(page.relative_to(ROOT)): page.read_text(encoding="utf-8") for page in DOCUMENTS}
    assert sum(len(inline_commands(text)) for text in texts.values()) > 100
    assert [f"{page}: {problem}" for page, text in texts.items() for problem in problems(text)] == []


@pytest.mark.parametrize(
    ("command", "problem"),
    [
        ("octopii job lists", "no such command"),
        ("octopii status\n--jason", "no option --jason"),
        ("cat a | octopii sqll", "no such command"),
        ("octopii worker mail", "goes to 127.0.0.1:5001"),
        ("octopii kv get a --cluster 127.0.0.1:7002", "goes to 127.0.0.1:7002"),
    ],
)
def test_a_wrong_command_is_noticed(command: str, problem: str) -> None:
    """The page starts one node, on another port than the default."""
    (found,) = problems(f"```sh\noctopii serve --bind 127.0.0.1:7001\n```\nRun `{command}`, then `octopii status`.")
    assert problem in found


def test_complete_commands_are_told_from_those_that_are_only_named() -> None:
    """Only the complete commands can be run."""
    complete = ["octopii worker mail", "octopii status --json", "octopii kv put a 'B c'", "cat a | octopii sql"]
    named = ["octopii status", "octopii job show ID", "octopii serve --http", "octopii member add --learner"]
    assert list(filter(is_complete, complete + named)) == complete
