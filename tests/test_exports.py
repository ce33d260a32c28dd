"""Programs can import every documented name, and every exported name is documented."""

import importlib
import importlib.resources
import inspect
import pkgutil
import typing
from collections.abc import Iterator

import pytest

import octopii
from octopii import walrus

ERRORS = """
    OctopiiError OpenedBeforeFork
    NotApplied NoLeader NoCluster Overloaded TooLarge DiskFull ShuttingDown VersionNotActive
    OutcomeUnknown CallTimeout ConnectionLost SessionExpired
    Rejected CommandError ApplyFailed QueryNotSupported
    ConfigError
    RefusedError WrongCluster WipedNode RemovedNode BadCertificate
    WalrusError CorruptLogError LogInUse LogPoisoned LogClosed LogFull EntryTooLarge InvalidTopic OffsetTrimmedError
    OffsetBeyondEndError UnknownFormatError
"""

# The names that users rely on: taking one away breaks somebody's program.
PROMISED = {
    "octopii.errors": ERRORS,
    "octopii.raft": "RawNode Ready RaftConfig Message MemoryStorage",
    "octopii.walrus": "Walrus Entry StrictlyAtOnce AtLeastOnce SyncEach Milliseconds NoFsync",
}


@pytest.mark.parametrize("module", sorted(PROMISED))
def test_promised_names_are_there(module: str) -> None:
    """Every name in the documents can be imported from the module that they give."""
    loaded = importlib.import_module(module)
    missing = [name for name in PROMISED[module].split() if not hasattr(loaded, name)]
    assert missing == []


def packages() -> list[str]:
    """Return all importable modules that have an `__all__`."""
    found = ["octopii"]
    for module in pkgutil.walk_packages(octopii.__path__, "octopii."):
        if not module.name.endswith("__main__"):
            found.append(module.name)
    return found


@pytest.mark.parametrize("name", packages())
def test_everything_in_all_exists_and_is_documented(name: str) -> None:
    """Each module can be imported. Every name in its `__all__` exists; our classes and functions have docstrings."""
    module = importlib.import_module(name)
    for exported in getattr(module, "__all__", ()):
        value = getattr(module, exported)
        if (inspect.isclass(value) or inspect.isfunction(value)) and value.__module__.startswith("octopii"):
            assert inspect.getdoc(value), f"{name}.{exported} has no docstring"


def test_errors_have_one_root() -> None:
    """`except OctopiiError` catches every exception that this package raises intentionally."""
    errors = importlib.import_module("octopii.errors")
    for name in ERRORS.split():
        assert issubclass(getattr(errors, name), errors.OctopiiError)
    classes = [value for value in vars(errors).values() if inspect.isclass(value)]
    defined = {value.__name__ for value in classes if value.__module__ == errors.__name__}
    assert set(ERRORS.split()) <= defined
    assert all(issubclass(getattr(errors, name), errors.OctopiiError) for name in defined)


def test_timeouts_are_also_the_language_s_own() -> None:
    """`except TimeoutError` catches the timeout of a call."""
    errors = importlib.import_module("octopii.errors")
    assert issubclass(errors.CallTimeout, TimeoutError)


def test_the_package_is_marked_as_typed() -> None:
    """Type checkers read the annotations of the installed package."""
    assert importlib.resources.files("octopii").joinpath("py.typed").is_file()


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
