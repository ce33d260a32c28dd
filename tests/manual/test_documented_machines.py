"""Every state machine of the manual and of examples/ is deterministic, and survives a restore."""

import ast
import importlib
import re
import sys

import msgspec
import pytest
from hypothesis import strategies as st

from octopii import TypedStateMachine
from octopii.machines import CompositeStateMachine
from octopii.sql import SqliteStateMachine
from octopii.testing import NotDeterministic, check_determinism
from octopii.testing.runs import StateMachineRunner
from octopii.testing.strategies import generate_calls
from octopii.typed import typed_methods
from tests.manual.documents import BLOCKS, ROOT, blocks
from tests.sql.member import execute

TEXTS = [b"", b"ann", b"a,b", b"two\nlines", b"a\rb", "é\u2028".encode(), b"\xff"]
COMMANDS = {
    "Counters": [b"ADD %b 2" % text for text in TEXTS],
    "Counter": [b"5", b"-2"],
    "TaskQueue": [*(b"SUBMIT %b" % text for text in TEXTS), b"CLAIM ann", b"CLAIM bob", b"COMPLETE ann 1"],
    "Words": TEXTS,
    "Names": TEXTS,
    "Ledger": TEXTS,
    "Grid": [b"ADD 1 2", b"ADD 1 3"],
    "Documents": [b"PUT %b %b" % (text, text) for text in TEXTS],
    "Shop": [b"RESERVE ann %d" % number for number in range(3)],
}
"""For the custom state machines. The commands of typed classes are generated."""

IN_A_FILE = "Ledger"
"""Its snapshot is a file of SQLite, whose header counts the restores."""


def find_classes():
    """Return the source and the name of each class, by its place."""
    sources = {str(block): block.text for block in BLOCKS if block.language in ("python", "py")}
    programs = [*ROOT.glob("examples/*.py"), *ROOT.glob("examples/demo/*.py")]  # the project has its own such test
    sources |= {str(path.relative_to(ROOT)): path.read_text("utf-8") for path in sorted(programs)}
    found = {}
    for place, source in sources.items():
        for name, bases in re.findall(r"(?m)^ *class (\w+)\((.*?)\):", source):
            if "StateMachine" in bases or "Replicated" in bases or f"{place}:{bases}" in found:
                found[f"{place}:{name}"] = (source, name)
    return found


CLASSES = find_classes()
(BROKEN_ON_PURPOSE,) = [place for place in CLASSES if place.startswith("docs/internals/simulation.md")]


@pytest.fixture
def load(tmp_path, monkeypatch):
    """Return what imports a class, without the program that follows it, and returns it with commands."""

    def load(place):
        source, name = CLASSES[place]
        end = next(node.end_lineno for node in ast.parse(source).body if getattr(node, "name", "") == name)
        (tmp_path / "documented.py").write_text("\n".join(source.split("\n")[:end]), "utf-8")
        (tmp_path / "mailer.py").write_text(blocks("docs/jobs.md", "python")[0], "utf-8")
        monkeypatch.syspath_prepend(tmp_path)
        monkeypatch.chdir(tmp_path)
        cls = getattr(importlib.import_module("documented"), name)
        return cls, commands_for(cls)

    yield load
    for module in ("documented", "mailer"):
        sys.modules.pop(module, None)


def commands_for(cls):
    if issubclass(cls, SqliteStateMachine):
        return [execute("CREATE TABLE post (title TEXT)"), execute("INSERT INTO post VALUES (slug('A b'))")]
    if not issubclass(cls, TypedStateMachine | CompositeStateMachine):
        return COMMANDS[cls.__name__]
    methods = [method for method in typed_methods(cls()).values() if not method.is_query]
    return 2 * [call for method in methods for call in generate_calls(method, small_values, count=8, seed=0)]


def small_values(info):
    """Let commands meet the keys of earlier commands."""
    if isinstance(info, msgspec.inspect.IntType):
        lowest = info.ge or 0
        return st.integers(lowest, lowest + 2)
    return st.sampled_from(["apple", "ann"]) if isinstance(info, msgspec.inspect.StrType) else None


@pytest.mark.integration
@pytest.mark.parametrize("place", sorted(CLASSES.keys() - {BROKEN_ON_PURPOSE}))
def test_a_documented_state_machine_is_deterministic(load, place):
    """It passes `check_determinism`, also with texts that are empty or contain separators."""
    cls, commands = load(place)
    check_determinism(cls, commands, hash_seeds=1, compare_snapshots=cls.__name__ != IN_A_FILE)


@pytest.mark.integration
@pytest.mark.parametrize("place", CLASSES)
def test_a_documented_state_machine_restores_its_empty_state(load, place):
    """A restart before the first command changes neither the results nor the later state."""
    cls, commands = load(place)
    plain = StateMachineRunner(cls)
    restarted = StateMachineRunner(cls)
    restarted.restart_from(restarted.snapshot())
    assert list(map(restarted.apply, commands)) == list(map(plain.apply, commands))
    if cls.__name__ == IN_A_FILE:
        assert restarted.state_machine.query(b"") == plain.state_machine.query(b"")
    else:
        assert restarted.snapshot() == plain.snapshot()


def test_the_bug_on_the_page_about_simulation_is_found(load):
    """That class forgets a field in its snapshot, for the simulator to find."""
    with pytest.raises(NotDeterministic):
        check_determinism(*load(BROKEN_ON_PURPOSE), other_processes=False)
