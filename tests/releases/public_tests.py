"""Finds the tests that use only public names of Octopii, and is the pytest plugin that leaves out the others.

A test *uses* what its function mentions, with its decorators and fixtures, and all that the definitions of those names
in the same file mention. The test is internal if it uses

- a name of Octopii that is neither in the recorded interface nor among the `TOOLS`, whether the file imports that name
  or has it in a string, as the target of a patch; or
- an attribute that begins with an underscore, except those of `self` and `cls`.

Support modules are not searched: they start nodes and commands, which takes internals even in a test of what users see.

`last_release.py` copies this file beside that release's tests, so what it imports from `tests` is the release's own.
"""

import ast
import functools
import re
from collections import defaultdict

from tests.checks.shards import GATE, INTEGRATION, find_part

PARTS = (GATE, "command-line")
"""The parts whose integration tests run. The other shards take too long, or need root or other programs."""

TOOLS = (
    "octopii.cli.app.app",
    "octopii.cli.exit_codes",
    "octopii.sim.filesystem",
    "octopii.state_machine.ClockDriver",
    "octopii.state_machine.SnapshotChunks",
    "octopii.state_machine.restore_snapshot",
    "octopii.testing.cluster.LocalCluster",
    "octopii.version",
    "octopii.walrus.filesystem",
)
"""Internal names and modules with which tests drive the public interface, such as a disk in memory and a clock."""


def pytest_addoption(parser):
    """Add the setting that `last_release.py` fills in."""
    parser.addini("public_only", "the files of which only the public tests run", "args")


def pytest_collection_modifyitems(config, items):
    """Leave out the internal tests of the named files, and their integration tests outside `PARTS`."""
    root = config.rootpath
    public = {root / file: find_public_tests(root, file) for file in config.getini("public_only")}

    def is_kept(item):
        if item.path not in public:
            return True
        test = f"{item.parent.nodeid}::{item.name}"  # without the group that xdist appends
        if item.get_closest_marker("integration") and find_part(INTEGRATION, test) not in PARTS:
            return False
        return test.split("::")[1].partition("[")[0] in public[item.path]

    config.hook.pytest_deselected(items=[item for item in items if not is_kept(item)])
    items[:] = filter(is_kept, items)


def find_public_tests(root, file):
    """Return the names of a file's test functions and test classes that are not internal."""
    module = ast.parse((root / file).read_text(encoding="utf-8"))
    interface = _read_interface(root)
    internal_imports = {name for name, origin in _find_imports(module) if _is_internal_name(origin, interface)}

    def is_internal(node):
        match node:
            case ast.Name(id=name):
                return name in internal_imports
            case ast.Constant(value=str(text)):
                return _is_internal_name(text, interface)
            case ast.Attribute(value=ast.Name(id="self" | "cls")):
                return False
            case ast.Attribute(attr=name):
                return name.startswith("_") and not name.endswith("__")
        return False

    definitions = _find_definitions(module)
    tests = [name for name in definitions if name.startswith(("test_", "Test"))]
    return {test for test in tests if not any(map(is_internal, _find_used_nodes(test, definitions)))}


@functools.cache
def _read_interface(root):
    """Return the public modules, and the names that they export, as the releases up to this one have recorded them."""
    text = "".join(path.read_text(encoding="utf-8") for path in root.glob("tests/releases/interfaces/*/python.txt"))
    return {name for pair in re.findall(r"^([\w.]+):(\w+)", text, re.MULTILINE) for name in pair}


def _is_internal_name(dotted, interface):
    """A public name counts as public even where a test takes it from the module that defines it."""
    if not re.fullmatch(r"octopii(\.\w+)+", dotted):
        return False
    is_public = dotted in interface or dotted.rpartition(".")[2] in interface
    return not is_public and not any(f"{dotted}.".startswith(f"{tool}.") for tool in TOOLS)


def _find_imports(module):
    """Yield each name that an import binds, with the dotted name of what is imported."""
    for node in ast.walk(module):
        if isinstance(node, ast.ImportFrom):
            yield from ((alias.asname or alias.name, f"{node.module}.{alias.name}") for alias in node.names)
        elif isinstance(node, ast.Import):
            yield from ((alias.asname or alias.name.partition(".")[0], alias.name) for alias in node.names)


def _find_definitions(module):
    """Return the top-level statements by the names that they define."""
    definitions = defaultdict(list)
    for statement in module.body:
        if isinstance(statement, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
            definitions[statement.name].append(statement)
            continue
        for node in ast.walk(statement):
            if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store):
                definitions[node.id].append(statement)
    return definitions


def _find_used_nodes(test, definitions):
    """Yield the syntax nodes of a test, and of all definitions that it leads to. A parameter may name a fixture."""
    unseen = dict(definitions)
    names = [test]
    while names:
        for statement in unseen.pop(names.pop(), ()):
            for node in ast.walk(statement):
                yield node
                if isinstance(node, ast.Name):
                    names.append(node.id)
                elif isinstance(node, ast.arg):
                    names.append(node.arg)
