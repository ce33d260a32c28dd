"""Stored text stays text in a terminal, and reaches a pipe unchanged."""

import json
from collections.abc import Callable

import pytest
from rich.table import Table

from octopii import CommandError, TypedStateMachine, command
from octopii.cli.common import table_console
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from tests.cli.processes import invoke
from tests.cli.screen import on_terminal

TEXT = "é\x1b[2J\x9b\x07\u202e\x7f"
SHOWN = r"é\x1b[2J\x9b\x07\u202e\x7f"


class Echo(TypedStateMachine, transactional=False):
    """Returns its argument in several forms."""

    @command
    def text(self, text: str) -> str:
        """Return it."""
        return text

    @command
    def listed(self, text: str) -> list[str]:
        """Return it in a list."""
        return [text]

    @command
    def reject(self, text: str) -> None:
        """Raise it."""
        raise CommandError(text)


def test_keys_and_results_send_no_control_characters(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """A terminal gets escapes, which in JSON change no value. A pipe gets the bytes."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    where = ("--cluster", cluster.addresses[1])
    cluster.client.kv.put(TEXT, TEXT.encode() + b"\xff")
    cluster.client.propose(f"SET a {TEXT}".encode())
    assert on_terminal("kv", "get", TEXT, *where) == f"{SHOWN}\\xff\n"
    assert on_terminal("kv", "range", *where) == f"{SHOWN} {SHOWN}\\xff\n"
    assert on_terminal("query", "GET a", *where) == f"{SHOWN}\n"
    assert invoke("kv", "get", TEXT, *where).stdout == TEXT.encode() + b"\xff"
    for words in (("kv", "export"), ("kv", "range", "--json"), ("kv", "get", TEXT, "--json")):
        line = on_terminal(*words, *where).removesuffix("\n")
        assert line.isprintable()
        assert json.loads(line)["key"] == TEXT


@pytest.mark.slow
def test_calls_and_errors_send_no_control_characters(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """That holds for text, for text within JSON, and for the reason of a rejection."""
    arguments = (f"text={TEXT}", "--cluster", octopii_cluster(Echo, nodes=1).addresses[1])
    assert on_terminal("call", f"{__name__}:Echo.text", *arguments) == f"{SHOWN}\n"
    assert invoke("call", f"{__name__}:Echo.text", *arguments).stdout.decode() == f"{TEXT}\n"
    line = on_terminal("call", f"{__name__}:Echo.listed", *arguments).removesuffix("\n")
    assert line.isprintable()
    assert json.loads(line) == [TEXT]
    assert SHOWN in on_terminal("call", f"{__name__}:Echo.reject", *arguments)


def test_tables_know_no_emoji_codes_and_no_markup(capsys: pytest.CaptureFixture[str]) -> None:
    """An IPv6 address may contain the code of an emoji."""
    table = Table("address")
    table.add_row("[fd00:ab:cd::1]:5001 [bold]")
    table_console().print(table)
    assert "[fd00:ab:cd::1]:5001 [bold]" in capsys.readouterr().out
