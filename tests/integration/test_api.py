"""A fuzzer calls a state machine as its OpenAPI document describes it."""

import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import msgspec
import pytest

from octopii import CommandError, TypedStateMachine, command, query
from octopii.http import HttpServer
from octopii.testing.cluster import LocalCluster

pytestmark = [pytest.mark.integration, pytest.mark.xdist_group("processors")]

SEED = "1"

CALLS = "^/v1/(call|query|kv)/"
VIEWS = "^/v1/(?!call/|query/|kv/|watch/)"
"""The paths to test. The response of a watch never ends."""

SETTINGS = """
[checks.positive_data_acceptance]
expected-statuses = ["2xx", "3xx", "401", "403", "404", "409", "412", "429", "5xx"]
[checks.negative_data_rejection]
expected-statuses = ["400", "401", "403", "404", "405", "406", "409", "412", "415", "422", "428", "429", "5xx"]
"""
"""The fuzzer's own lists of answers to valid and invalid requests, and 412 for a condition that fails."""

HOOKS = """
import uuid
import schemathesis

@schemathesis.hook
def before_call(context, case, kwargs):
    key = (case.headers or {}).get("Idempotency-Key")
    if isinstance(key, str) and 0 < len(key) <= 255:
        case.headers["Idempotency-Key"] = str(uuid.uuid4())
    if isinstance(case.body, dict) and isinstance(case.body.get("queue"), str):
        case.body["queue"] = "".join(each if each.isprintable() else "?" for each in case.body["queue"])
"""
"""Gives each request a new idempotency key, and each queue a printable name.

A schema cannot say that a key is only valid for the same arguments, nor which characters are printable.
"""


class Note(msgspec.Struct, frozen=True):
    """A note with all plain types."""

    text: str
    labels: set[str] = set()
    priority: int | None = None
    weight: float = 1.0


class Notebook(TypedStateMachine, transactional=False):
    """Notes by name."""

    notes: dict[str, Note]

    @command
    def write(self, name: str, note: Note, *, replace: bool = True) -> int:
        """Store a note, and return how many there are."""
        if name in self.notes and not replace:
            raise CommandError("there is a note with this name")
        self.notes[name] = note
        return len(self.notes)

    @command
    def remove(self, names: list[str]) -> dict[str, Note]:
        """Remove notes, and return them."""
        return {name: self.notes.pop(name) for name in names if name in self.notes}

    @query
    def find(self, prefix: str = "", maximum: int = 10) -> list[Note]:
        """Return the notes whose names begin with a prefix."""
        found = [note for name, note in sorted(self.notes.items()) if name.startswith(prefix)]
        return found[: max(0, maximum)]


@pytest.mark.parametrize(("paths", "examples"), [(CALLS, "60"), (VIEWS, "15")], ids=["calls", "views"])
def test_a_fuzzer_finds_no_server_error(
    octopii_cluster: Callable[..., LocalCluster], tmp_path: Path, paths: str, examples: str
) -> None:
    """Every response has a status, headers and content that the document allows, for valid and for invalid requests."""
    pytest.importorskip("schemathesis", reason="schemathesis is missing: run make integration")
    with HttpServer(octopii_cluster(Notebook, nodes=1).nodes[1]) as server:
        fuzzer = [str(Path(sys.executable).with_name("schemathesis")), "run", f"{server.url}v1/openapi.json"]
        options = ["--seed", SEED, "--max-examples", examples, "--no-color", "--include-path-regex", paths]
        (tmp_path / "hooks.py").write_text(HOOKS)
        (tmp_path / "schemathesis.toml").write_text(SETTINGS)
        environment = os.environ | {"SCHEMATHESIS_HOOKS": "hooks"}
        ran = subprocess.run(
            [*fuzzer, *options], cwd=tmp_path, env=environment, capture_output=True, text=True, check=False
        )
    assert ran.returncode == 0, ran.stdout + ran.stderr
