"""Every exported name exists and is documented. `tests/releases/test_interfaces.py` checks that none disappears."""

import ast
import importlib
import importlib.resources
import inspect
import pkgutil
import typing
from collections.abc import Iterator

import pytest

import octopii
from octopii import walrus


def test_everything_in_all_exists_and_is_documented() -> None:
    """Each module can be imported. Every name in its `__all__` exists; our classes and functions have docstrings."""
    names = [module.name for module in pkgutil.walk_packages(octopii.__path__, "octopii.")]
    assert "octopii.walrus.log" in names
    # The modules below `django` need a project, and would register adapters in `sqlite3` for all other tests.
    for name in ["octopii", *(name for name in names if not name.endswith("__main__") and ".django." not in name)]:
        module = importlib.import_module(name)
        for exported in getattr(module, "__all__", ()):
            value = getattr(module, exported)
            if (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__.startswith("octopii"):
                assert inspect.getdoc(value), f"{name}.{exported} has no docstring"


def test_errors_have_one_root() -> None:
    """`except OctopiiError` catches every exception that this package raises intentionally."""
    errors = importlib.import_module("octopii.errors")
    classes = [value for value in vars(errors).values() if inspect.isclass(value)]
    defined = [value for value in classes if value.__module__ == errors.__name__]
    assert errors.NoLeader in defined
    assert [value for value in defined if not issubclass(value, errors.OctopiiError)] == []


def test_timeouts_are_also_the_language_s_own() -> None:
    """`except TimeoutError` catches the timeout of a call."""
    errors = importlib.import_module("octopii.errors")
    assert issubclass(errors.CallTimeout, TimeoutError)


def test_the_package_is_marked_as_typed() -> None:
    """Type checkers read the annotations of the installed package."""
    assert importlib.resources.files("octopii").joinpath("py.typed").is_file()


def test_type_checkers_see_the_names_that_programs_get() -> None:
    """The stub exports exactly `__all__`, and takes each name from a module that has the same object."""
    stub = ast.parse(importlib.resources.files("octopii").joinpath("__init__.pyi").read_text())
    declared = {
        alias.asname: getattr(importlib.import_module(node.module), alias.name)
        for node in stub.body
        if isinstance(node, ast.ImportFrom)
        for alias in node.names
    }
    assert declared == {name: getattr(octopii, name) for name in octopii.__all__}
    assert declared.keys() <= set(dir(octopii))


def types_in(hint: object) -> Iterator[type]:
    """Return the package's own classes in an annotation."""
    if inspect.isclass(hint) and hint.__module__.startswith("octopii"):
        yield hint
    for part in hint if isinstance(hint, list) else typing.get_args(hint):
        yield from types_in(part)


CREATED_BY_CLIENTS = {
    f"octopii.client.api.{name}" for name in ("elections", "jobs", "kv", "leases", "locks", "mirror", "registration")
}


@pytest.mark.parametrize("package", ["octopii", "octopii.testing", "octopii.walrus"])
def test_types_in_signatures_can_be_imported(package: str) -> None:
    """The types of arguments and results can be imported from the module of the class that uses them."""
    module = importlib.import_module(package)
    importable = {getattr(source, name) for source in (octopii, module) for name in source.__all__}
    missing = set()
    for name in module.__all__:
        exported = getattr(module, name)
        members = inspect.getmembers(exported, inspect.isfunction) if inspect.isclass(exported) else [("", exported)]
        for member, function in members:
            if not inspect.isfunction(function) or (member.startswith("_") and member != "__init__"):
                continue
            if exported in (walrus.FileSystem, walrus.SyncTicket) or not function.__module__.startswith("octopii"):
                continue  # programs neither call a file system nor create tickets
            if member == "__init__" and exported.__module__ in CREATED_BY_CLIENTS:
                continue
            hints = typing.get_type_hints(function, localns={"SearchStrategy": list, "TypedStateMachine": object})
            missing |= {
                kind.__qualname__ for hint in hints.values() for kind in types_in(hint) if kind not in importable
            }
    assert missing == set()
