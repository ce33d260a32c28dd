"""A short hash of the user's code, which tells two releases of a state machine apart.

It covers the names of the classes, the modules that define them and their bases, the user's own modules that these
import, and the scripts of a class with tables, which may come from other files. Paths, comments, docstrings, formatting
and the version of Python do not count. Octopii and the standard library are left out, and other installed packages are
described separately (`packages.py`).

A program that says `transactional=False` has a second hash, without these words. The reason is in
`replica/disk/local_program.py`.
"""

import ast
import contextlib
import functools
import inspect
import sys
import threading
import warnings
from collections.abc import Iterator
from importlib.machinery import ModuleSpec, PathFinder, SourceFileLoader
from importlib.util import find_spec, resolve_name
from types import CodeType, FunctionType, ModuleType
from typing import NamedTuple

import xxhash

from octopii.machine_api.database import class_database_of
from octopii.program.packages import NOT_INSTALLED, is_installed, package_versions
from octopii.state_machine import StateMachine, find_parts, unwrap
from octopii.typed.method import Method
from octopii.typed.transactional import is_declared

_REMEMBERED_PROGRAMS = 128
"""Number of hashes that are kept, because a simulation starts the same classes many times."""

_PARSE_TRIES = 10
"""CPython 3.11 raises `SystemError` if a collection lets another thread parse while a syntax tree is being built."""

_hashing = threading.Lock()
"""Nodes of one process take turns, because neither the parser nor the filters of warnings are thread-safe."""

_EAGER_IMPORT = ("is_lazy", 0)
"""The field that Python 3.15 adds to every import that is not lazy."""

_NOT_THE_USERS = sys.stdlib_module_names | {"octopii"}


class _Code(NamedTuple):
    hash: str
    hash_without_keyword: str
    packages: dict[str, str]


def code_hash(state_machine: StateMachine) -> str:
    """Return 12 hexadecimal digits, or "" if a source is missing or is not what this process has imported."""
    return _read_code(state_machine).hash


def hash_without_keyword(state_machine: StateMachine) -> str:
    """Return the `code_hash` of the same code without `transactional=False`; "" if no class has these words."""
    return _read_code(state_machine).hash_without_keyword


def imported_packages(state_machine: StateMachine) -> dict[str, str]:
    """Return the version of each installed package that the hashed modules need, by its name."""
    return _read_code(state_machine).packages


def _read_code(state_machine: StateMachine) -> _Code:
    parts = find_parts(state_machine)
    classes = frozenset((place, type(unwrap(part))) for place, part in [("", state_machine), *parts])
    # Stored data names its program, so a schema keeps the spelling under which release 1.8 has hashed it.
    schemas = frozenset(
        f"{place}tables:Tables{database.schema_hash()}"
        for place, part in parts
        if (database := class_database_of(part)) is not None
    )
    with _hashing:
        return _hash_classes(classes, schemas)


@functools.lru_cache(_REMEMBERED_PROGRAMS)
def _hash_classes(parts: frozenset[tuple[str, type]], schemas: frozenset[str]) -> _Code:
    bases = {base for _, cls in parts for base in cls.__mro__}
    names = sorted([*(place + cls.__name__ for place, cls in parts), *schemas])
    # Without its keyword, such a class would inherit transactions, and so be another program.
    overriding = {base.__name__ for base in bases if any(map(is_declared, base.__bases__))}
    installed: dict[str, str | None] = {}
    try:
        with warnings.catch_warnings(action="ignore"):  # the import has shown them
            trees = list(_syntax_trees({base.__module__ for base in bases}, installed))
        as_written = _hash_trees(names, trees)
        without_keyword = _hash_trees(names, trees) if _remove_keywords(trees, keep=overriding) else ""
    except (ImportError, OSError, SyntaxError, ValueError, RecursionError):
        return _Code("", "", {})
    absent = {name: NOT_INSTALLED for name, path in installed.items() if path is None}
    packages = absent | package_versions(frozenset(filter(None, installed.values())))
    return _Code(as_written, without_keyword, packages)


def _hash_trees(names: list[str], trees: list[ast.Module]) -> str:
    return xxhash.xxh3_64_hexdigest(ascii((names, sorted(map(_canonical, trees)))).encode())[:12]


def _remove_keywords(trees: list[ast.Module], *, keep: set[str]) -> int:
    """Take `transactional=False` from all classes but those with the names in `keep`, and return from how many."""
    classes = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.ClassDef)]
    removed = 0
    for definition in classes:
        for keyword in list(definition.keywords):
            match keyword:
                case ast.keyword("transactional", ast.Constant(False)) if definition.name not in keep:
                    definition.keywords.remove(keyword)
                    removed += 1
    return removed


def _syntax_trees(roots: set[str], installed: dict[str, str | None]) -> Iterator[ast.Module]:
    """Parse these modules and the user's modules that they import, without importing any.

    `installed` gets the file of each other module that they import; None for a package that is missing.
    """
    packages = {name.partition(".")[0] for name in roots}
    pending, seen = set(roots), set[str]()
    while pending:
        name = pending.pop()
        seen.add(name)
        package = name.partition(".")[0]
        if package in _NOT_THE_USERS:
            continue
        spec = _find_module(name)
        if spec is None or spec.origin is None:
            if name in roots:
                raise ImportError(f"{name} has no file")
            if package not in packages:  # a missing package, or a name that its package creates, such as `six.moves`
                top = _find_module(package)
                if top is None or is_installed(top.origin or ""):
                    installed[package] = None if top is None else top.origin
            continue
        if package not in packages and is_installed(spec.origin):
            installed[name] = spec.origin
            continue
        loader = spec.loader if hasattr(spec.loader, "get_source") else SourceFileLoader(name, spec.origin)
        source = loader.get_source(spec.name)  # type: ignore[union-attr]
        if source is None:
            raise ImportError(f"{name} has no source")
        tree = _parse(source)
        is_plain = type(spec.loader) is SourceFileLoader  # other loaders may rewrite the code
        if is_plain and name in sys.modules and _was_replaced(sys.modules[name], tree, spec.origin):
            raise ImportError(f"{name} has changed since its import")
        pending |= set(_imported_names(tree, spec.parent)) - seen
        yield tree


def _parse(source: str) -> ast.Module:
    for _ in range(_PARSE_TRIES):
        with contextlib.suppress(SystemError):
            return ast.parse(source)
    raise ValueError("other threads keep the parser busy")


def _find_module(name: str) -> ModuleSpec | None:
    if (module := sys.modules.get(name)) is not None:
        spec: ModuleSpec | None = getattr(module, "__spec__", None)
        return spec or ModuleSpec(name, getattr(module, "__loader__", None), origin=getattr(module, "__file__", None))
    parent, _, last = name.rpartition(".")
    if not parent:
        return find_spec(name)
    package = _find_module(parent)
    if package is None or not package.submodule_search_locations:
        return None
    locations = list(package.submodule_search_locations)
    try:
        return PathFinder.find_spec(name, locations)
    except KeyError:  # a namespace package looks for its parent among the imported modules
        return PathFinder.find_spec(last, locations)


def _imported_names(tree: ast.Module, package: str | None) -> Iterator[str]:
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            yield from (alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom) and (package or not node.level):
            module = resolve_name("." * node.level + (node.module or ""), package)
            yield module
            yield from (f"{module}.{alias.name}" for alias in node.names)


def _canonical(node: object) -> str:
    """Like `ast.dump`, without docstrings and without the empty fields that versions of Python add."""
    if isinstance(node, list):
        return ",".join(filter(None, map(_canonical, node)))
    if isinstance(node, ast.Constant):
        return ascii(node.value)
    if not isinstance(node, ast.AST):
        return ascii(node)
    if isinstance(node, ast.Pass) or (isinstance(node, ast.Expr) and isinstance(node.value, ast.Constant)):
        return ""
    if isinstance(node, ast.JoinedStr):  # some versions of Python add empty strings
        return f"f({_canonical([part for part in node.values if getattr(part, 'value', None) != ''])})"
    given = (field for field in sorted(ast.iter_fields(node)) if field[1] is not None and field != _EAGER_IMPORT)
    fields = ((name, _canonical(value)) for name, value in given)
    return f"{type(node).__name__}({';'.join(f'{name}={text}' for name, text in fields if text)})"


def _was_replaced(module: ModuleType, tree: ast.Module, path: str) -> bool:
    """Whether a function or a literal constant in capitals differs between a module and its file."""
    compiled = set(_nested_code(compile(tree, path, "exec", dont_inherit=True)))
    if any(code.co_filename == path and code not in compiled for code in _loaded_code(module)):
        return True
    stored = [node.id for node in ast.walk(tree) if isinstance(node, ast.Name) and isinstance(node.ctx, ast.Store)]
    for statement in tree.body:
        match statement:
            case ast.Assign([ast.Name(name)], ast.Constant(value)) | ast.AnnAssign(
                ast.Name(name), _, ast.Constant(value)
            ) if name.isupper() and stored.count(name) == 1 and repr(vars(module).get(name, value)) != repr(value):
                return True
    return False


def _nested_code(code: CodeType) -> Iterator[CodeType]:
    yield code
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from _nested_code(constant)


def _loaded_code(module: ModuleType) -> Iterator[CodeType]:
    values = list(vars(module).values())
    classes = [value for value in values if issubclass(type(value), type) and value.__module__ == module.__name__]
    for value in values + [member for cls in classes for member in vars(cls).values()]:
        function = value.function if issubclass(type(value), Method) else value
        if type(function) in (FunctionType, staticmethod, classmethod):
            function = inspect.unwrap(function)
        if type(function) is FunctionType:
            yield function.__code__
