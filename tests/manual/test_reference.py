"""The reference matches the code."""

import re

import pytest

from octopii import Config
from tests.manual.reference import PAGE, commands, page


def test_the_reference_is_what_the_code_says() -> None:
    """The tables of docs/reference.md are the output of `python -m tests.manual.reference`."""
    assert PAGE.read_text(encoding="utf-8") == page()


def test_every_setting_is_in_the_reference() -> None:
    """The reference has every field of `Config` with a description."""
    text = PAGE.read_text(encoding="utf-8")
    for name in Config.__struct_fields__:
        (row,) = [line for line in text.splitlines() if line.startswith(f"| `{name}` |")]
        assert len(row.split(" | ")[-1]) > 10


def test_a_default_with_a_unit_can_be_typed() -> None:
    """`Config` reads each duration and size in the column "default" as that default."""
    shown = dict(re.findall(r"^\| `(\w+)` \| (\d+[A-Za-z]+) \|", PAGE.read_text(encoding="utf-8"), re.MULTILINE))
    assert {"election_timeout", "max_command_bytes"} <= set(shown)
    assert Config(**shown) == Config()


def test_a_page_that_a_setting_cites_is_a_link() -> None:
    """The text below a field of `Config` names it by its path."""
    assert "docs/" not in PAGE.read_text(encoding="utf-8")


@pytest.mark.slow
def test_the_site_gets_the_help_of_commands_and_subcommands() -> None:
    """Each has a heading, and the shared options stand only once."""
    text = commands()
    assert {"## `octopii serve`", "## `octopii snapshot prune`"} <= set(text.splitlines())
    assert text.count("\n  --cluster ") == 1
