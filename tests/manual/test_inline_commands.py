"""The `octopii` commands that stand inside a sentence exist, and go to a cluster that their page has started.

Most of them are only named, as in "`octopii status` warns", so the parser of the real command line checks them.
`tests/integration/test_shell_blocks.py` also runs those that are complete.
"""

import re
from collections.abc import Iterator

import pytest

from tests.manual.documents import DOCUMENTS, ROOT, parse_blocks
from tests.support.inline_commands import (
    find_command,
    inline_commands,
    is_complete,
    words_of,
)

DEFAULT_ADDRESS = "127.0.0.1:5001"
_ADDRESS = re.compile(r"\b\d+\.\d+\.\d+\.\d+:\d+")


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


@pytest.mark.slow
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
