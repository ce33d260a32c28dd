"""The project's rules of style that a program can check, one function for each; `test_tidy.py` runs them.

A rule takes a `Source` (one Python file, parsed) and yields a `Violation` for each place that breaks it. Rules look
at the syntax tree alone and import nothing, so that they also judge code which does not run. Layers and import
cycles are contracts of import-linter, and banned modules are a setting of ruff; both are in pyproject.toml.
"""

import ast
import io
import re
import subprocess
import tokenize
import tomllib
from collections.abc import Callable, Iterator
from dataclasses import dataclass
from functools import cached_property
from pathlib import Path
from typing import Any

ROOT = Path(__file__).resolve().parents[2]

MAX_FUNCTION_LINES = 80  # of code: blank lines, comments and docstrings do not count

TEST_MODULE = re.compile(r"tests(?:\.\w+)*?\.test_\w+")

EXTRAS = tomllib.loads((ROOT / "pyproject.toml").read_text(encoding="utf-8"))["project"]["optional-dependencies"]
# By the names of their distributions. This misses what they install in turn, and packages with another import name.
INTEGRATION_PACKAGES = frozenset(re.split(r"[^\w-]", each)[0].replace("-", "_") for each in EXTRAS["integration"])
# `make test` does load the support modules of tests/integration, because tests in other folders import them.
NOT_IN_MAKE_TEST = ("tests/applications/programs/", "tests/integration/test_")

# --- the world: what only the shells may touch --------------------------------------------------------------------

# The simulator is a shell by its place, and has to be as deterministic as what it drives. Each name is a
# module or a package below src/octopii.
PURE = frozenset({
    "errors", "version", "config", "state_machine", "environment", "typed", "raft", "walrus", "store", "wire",
    "replica", "machines", "sim", "client/core", "jobs", "program", "machine_api/snapshot_format",
    "base/durability", "base/fork", "base/paths", "base/units",
    "backup/export", "backup/history", "backup/directory_history", "backup/restore", "backup/rollback",
    "backup/records", "backup/replay_decision",
})  # fmt: skip

WORLD_MODULES = frozenset({
    "threading", "_thread", "concurrent", "multiprocessing", "queue", "subprocess", "signal", "sched", "asyncio",
    "uvloop", "selectors", "select", "socket", "socketserver", "ssl", "http", "urllib", "time", "secrets", "mmap",
    "fcntl", "tempfile", "shutil", "pathlib", "glob", "io",
})  # fmt: skip
# The two shells inside walrus, and what each is there for; the settings, which read the file that they are given; and
# the machine whose commands are coroutines.
WORLD_EXCEPTIONS: dict[str, frozenset[str]] = {
    "src/octopii/config.py": frozenset({"pathlib"}),
    "src/octopii/base/paths.py": frozenset({"os"}),
    # Typed state starts no threads. It keeps other threads from writing, and from reading half a write.
    **{
        f"src/octopii/typed/tracking/{name}.py": frozenset({"threading"})
        for name in ("compact", "dicts", "frozen", "nodes", "records", "sets", "state")
    },
    # It recognises generators and clocks by identity and calls none. It reads the variables that a default names.
    "src/octopii/typed/fields/generator_calls.py": frozenset(
        {"date", "datetime", "os", "random", "secrets", "time", "uuid"}
    ),
    "src/octopii/base/fork.py": frozenset({"os"}),
    "src/octopii/machines/asynchronous.py": frozenset({"asyncio"}),  # an event loop of its own, run to its end
    "src/octopii/environment/__init__.py": frozenset({"threading"}),  # a variable for each thread
    "src/octopii/program/code_hash.py": frozenset({"threading"}),  # a lock around the parser
    "src/octopii/program/packages.py": frozenset({"pathlib"}),  # reads the installed packages, once at the start
    "src/octopii/sim/filesystem.py": frozenset({"threading"}),  # a lock, for the threads of a `Walrus`
    "src/octopii/walrus/walrus.py": frozenset({"_thread", "threading", "time"}),
    "src/octopii/walrus/async_walrus.py": frozenset({"asyncio"}),
    "src/octopii/walrus/consumers.py": frozenset({"asyncio", "threading"}),
    "src/octopii/walrus/follower.py": frozenset({"asyncio", "threading", "time"}),
    "src/octopii/walrus/filesystem.py": frozenset({"mmap", "fcntl", "os", "open", "io"}),
}
HARMLESS_OS = frozenset({"fspath", "PathLike", "path", "strerror"})
HARMLESS_OS_PATH = frozenset({"join", "basename", "dirname", "normpath", "split"})

# Whose machine, and where packages came from, is nobody else's business.
UNWANTED_TEXT = re.compile(
    r"/work/|/home/\w|/root/|/Users/\w|/opt/wheels|/tmp/\w|pypi\.org|pythonhosted|crates\.io|golang\.org/|npmjs"
    r"|--index-url|--extra-index|--find-links"
)
# These files spell out what they look for.
TEXT_EXEMPT = frozenset({"tests/checks/tidy.py", "tests/checks/test_tidy.py", "CONTRIBUTING.md"})


@dataclass(frozen=True)
class Violation:
    """One broken rule and its place."""

    path: str
    line: int
    rule: str
    detail: str

    def __str__(self) -> str:
        return f"{self.path}:{self.line}: {self.rule}: {self.detail}"


@dataclass(frozen=True)
class Source:
    """One Python file: `path` is relative to the project's root, with forward slashes."""

    path: str
    text: str

    @cached_property
    def tree(self) -> ast.Module:
        """The parsed file."""
        return ast.parse(self.text, self.path)

    @cached_property
    def _nodes_by_type(self) -> dict[type[ast.AST], list[ast.AST]]:
        """All nodes of the tree. There are a million in the project, so this is faster than `ast.walk`."""
        found: dict[type[ast.AST], list[ast.AST]] = {}
        waiting: list[ast.AST] = [self.tree]
        while waiting:
            node = waiting.pop()
            found.setdefault(type(node), []).append(node)
            for name in node._fields:
                value = getattr(node, name, None)
                if isinstance(value, list):
                    waiting += [item for item in value if isinstance(item, ast.AST)]
                elif isinstance(value, ast.AST):
                    waiting.append(value)
        return found

    def nodes(self, *types: type[ast.AST]) -> Iterator[Any]:
        """Return all nodes of these types."""
        for each in types:
            yield from self._nodes_by_type.get(each, [])

    @property
    def is_pure(self) -> bool:
        """Whether the file is, or lies in, one of the parts in `PURE`."""
        return any(self.path.startswith((f"src/octopii/{part}.py", f"src/octopii/{part}/")) for part in PURE)

    def violation(self, node: ast.AST, rule: str, detail: str) -> Violation:
        """A violation at the line of `node`."""
        return Violation(self.path, getattr(node, "lineno", 1), rule, detail)


Rule = Callable[[Source], Iterator[Violation]]


# --- imports ------------------------------------------------------------------------------------------------------


def imported_modules(source: Source) -> Iterator[tuple[ast.AST, str]]:
    """Every module that the file imports, wherever the statement stands, as absolute dotted names."""
    for statement in source.nodes(ast.Import):
        for alias in statement.names:
            yield statement, alias.name
    for node in source.nodes(ast.ImportFrom):
        if node.level:
            parts = source.path.removeprefix("src/").removesuffix(".py").split("/")
            base = parts[: len(parts) - node.level]
            yield node, ".".join([*base, *([node.module] if node.module else [])])
        elif node.module:
            yield node, node.module


def no_import_of_test_files(source: Source) -> Iterator[Violation]:
    """No file imports a test file, so that an edit of one test file cannot break another."""
    for node, module in imported_modules(source):
        names = [f"{module}.{alias.name}" for alias in node.names] if isinstance(node, ast.ImportFrom) else [module]
        for test_file in sorted({match[0] for match in map(TEST_MODULE.match, names) if match}):
            yield source.violation(node, "imports", f"imports {test_file}; move what is shared to a support module")


def no_top_level_import_of_integration_packages(source: Source) -> Iterator[Violation]:
    """`make test` can load its files in a new clone. After `make integration`, a missing package would not show."""
    if not source.path.startswith("tests/") or source.path.startswith(NOT_IN_MAKE_TEST):
        return
    for node, module in imported_modules(source):
        package = module.partition(".")[0]
        if package in INTEGRATION_PACKAGES and node in source.tree.body:
            remedy = "move it to the extra `dev`, or import it inside a test that is marked `integration`"
            yield source.violation(node, "imports", f"`make test` does not install {package}; {remedy}")


def world_comes_as_argument(source: Source) -> Iterator[Violation]:
    """Below the shells: no threads, clock, event loop, sockets, random module state, and no opening of files."""
    if not source.is_pure:
        return
    allowed = WORLD_EXCEPTIONS.get(source.path, frozenset())
    for node, module in imported_modules(source):
        top = module.split(".")[0]
        if top in WORLD_MODULES and top not in allowed:
            yield source.violation(node, "world", f"imports {top}")
    for node in source.nodes(ast.ImportFrom, ast.Call, ast.Attribute):
        detail = _touches_the_world(node)
        if detail is not None and detail.split(".")[0] not in allowed:
            yield source.violation(node, "world", f"uses {detail}")


def _touches_the_world(node: ast.AST) -> str | None:
    if isinstance(node, ast.ImportFrom) and node.module in ("random", "os", "os.path", "datetime", "uuid"):
        harmless = {"random": {"Random"}, "os": HARMLESS_OS, "os.path": HARMLESS_OS_PATH, "uuid": {"UUID"}}
        for alias in node.names:
            if node.module != "datetime" and alias.name not in harmless[node.module]:
                return f"{node.module}.{alias.name}"
    if isinstance(node, ast.Call) and isinstance(node.func, ast.Name) and node.func.id == "open":
        return "open"
    if not isinstance(node, ast.Attribute):
        return None
    if isinstance(node.value, ast.Attribute) and node.value.attr == "path" and _is_name(node.value.value, "os"):
        return None if node.attr in HARMLESS_OS_PATH else f"os.path.{node.attr}"
    if _is_name(node.value, "os") and node.attr not in HARMLESS_OS:
        return f"os.{node.attr}"
    if _is_name(node.value, "random") and node.attr != "Random":
        return f"random.{node.attr}"
    if _is_name(node.value, "uuid") and node.attr in ("uuid1", "uuid4"):
        return f"uuid.{node.attr}"
    base = node.value.attr if isinstance(node.value, ast.Attribute) else getattr(node.value, "id", "")
    if base in ("datetime", "date") and node.attr in ("now", "utcnow", "today"):
        return f"{base}.{node.attr}"
    return None


def _is_name(node: ast.AST, name: str) -> bool:
    return isinstance(node, ast.Name) and node.id == name


# --- sizes --------------------------------------------------------------------------------------------------------


def lengths(source: Source) -> Iterator[Violation]:
    """No long function. Only code counts, so that the limit is never a reason to shorten an explanation."""
    for node in source.nodes(ast.FunctionDef, ast.AsyncFunctionDef):
        lines = range(node.lineno, node.end_lineno + 1)
        if len(lines) <= MAX_FUNCTION_LINES:
            continue  # this spares most files the tokenizer
        size = len(_code_lines(source).intersection(lines))
        if size > MAX_FUNCTION_LINES:
            detail = f"{node.name} has {size} lines of code, over {MAX_FUNCTION_LINES}"
            yield source.violation(node, "length", detail)


def _code_lines(source: Source) -> set[int]:
    """Return the numbers of all lines except blank lines, comments and docstrings."""
    lines: set[int] = set()
    for token in tokenize.generate_tokens(io.StringIO(source.text).readline):
        if token.type != tokenize.COMMENT and token.string.strip():
            lines.update(range(token.start[0], token.end[0] + 1))
    for statement in source.nodes(ast.Expr):
        is_docstring = isinstance(statement.value, ast.Constant) and isinstance(statement.value.value, str)
        if is_docstring:
            lines.difference_update(range(statement.lineno, statement.end_lineno + 1))
    return lines


# --- exports ------------------------------------------------------------------------------------------------------


def exports(source: Source) -> Iterator[Violation]:
    """A public name that a package's `__init__.py` defines is in its `__all__`. Ruff checks the imported names."""
    if not (source.path.startswith("src/") and source.path.endswith("/__init__.py")):
        return
    listed = _listed_names(source.tree)
    for node in source.tree.body:
        if isinstance(node, ast.ClassDef | ast.FunctionDef | ast.AsyncFunctionDef):
            defined = [node.name]
        else:
            defined = [target.id for target in getattr(node, "targets", ()) if isinstance(target, ast.Name)]
        for name in defined:
            if not name.startswith("_") and name not in listed:
                yield source.violation(node, "exports", f"{name} is defined and not in __all__")


def _listed_names(tree: ast.Module) -> list[str]:
    for node in tree.body:
        if isinstance(node, ast.Assign) and any(_is_name(target, "__all__") for target in node.targets):
            return [str(name) for name in ast.literal_eval(node.value)]
    return []


RULES: tuple[Rule, ...] = (
    no_import_of_test_files,
    no_top_level_import_of_integration_packages,
    world_comes_as_argument,
    lengths,
    exports,
)


# --- text, and the tree -------------------------------------------------------------------------------------------


def text_hygiene(path: str, text: str) -> Iterator[Violation]:
    """No file of the project names somebody's machine or a package registry."""
    if path in TEXT_EXEMPT:
        return
    for number, line in enumerate(text.splitlines(), 1):
        match = UNWANTED_TEXT.search(line)
        if match is not None:
            yield Violation(path, number, "text", f"contains {match[0]!r}")


def project_files() -> list[str]:
    """What belongs to the project: all that git tracks or would."""
    command = ["git", "ls-files", "--cached", "--others", "--exclude-standard"]
    try:
        paths = subprocess.check_output(command, cwd=ROOT, stderr=subprocess.DEVNULL, text=True).splitlines()
    except (FileNotFoundError, subprocess.CalledProcessError):  # no git, or no repository
        ignored = [line.rstrip("/") for line in (ROOT / ".gitignore").read_text(encoding="utf-8").split()]
        paths = list(_files_below(ROOT, [".git", *ignored]))
    return sorted({path for path in paths if (ROOT / path).is_file()})


def _files_below(directory: Path, ignored: list[str]) -> Iterator[str]:
    for path in directory.iterdir():
        if any(map(path.match, ignored)):
            continue
        if path.is_dir():
            yield from _files_below(path, ignored)
        else:
            yield str(path.relative_to(ROOT))


def check_source(source: Source) -> list[Violation]:
    """All that is wrong with one Python file."""
    return [violation for rule in RULES for violation in rule(source)]


def check_tree() -> list[Violation]:
    """All that is wrong with the project."""
    violations: list[Violation] = []
    for path in project_files():
        try:
            text = (ROOT / path).read_text(encoding="utf-8")
        except UnicodeDecodeError:
            continue  # not text
        violations += text_hygiene(path, text)
        if path.endswith(".py"):
            violations += check_source(Source(path, text))
    return violations
