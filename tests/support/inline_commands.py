"""Finds the `octopii` commands inside the sentences of a page."""

import re
import shlex
from typing import Any

import typer.main

from octopii.cli.app import app

_OCTOPII = typer.main.get_command(app)
_COMMAND = re.compile(r"(?:^|\| )octopii\s+")
_PLACEHOLDER = re.compile(r"[A-Z][A-Z:_]*|module:Class|\.\.\.|-")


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
