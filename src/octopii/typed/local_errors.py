"""Which exceptions of a state machine are errors of one host, and so cannot be the result of a command.

`MemoryError`, `SystemExit`, `OSError` (which includes `TimeoutError`) and SQLite's errors of disks and locks are local.
But some of them can also be an *input error*, which is about the input of a command:

- The user's code raises an `OSError` without an errno, as in `raise PermissionError("not yours")`.
- A library or a function in C raises an `OSError` for a bad value, as `gzip.decompress` does; see `_is_about_input`.
- A parser of `argparse` exits, because it cannot parse a line.

An input error is a result if it comes from a class whose `transactional=True` is in effect, and no local error and no
library's timeout is among its causes and contexts. Older entries and other classes replay as they ran.

No rule can know all faults of a host. Pillow, for example, raises a plain `OSError` both for a missing font and for a
picture that it cannot save. Such an error is a result, because one caller could otherwise halt all nodes. If the error
did concern one host, only the receipts show the difference.
"""

import errno
import sys
import traceback
from collections.abc import Iterator
from types import FrameType
from typing import Final

from octopii.interpreter import error_origin, first_argument, module_name
from octopii.state_machine import StateMachine, cluster_version_of
from octopii.typed.transactional import is_active
from octopii.version import ARGPARSE_VERSION, HOST_FAULTS_VERSION, INPUT_ERRORS_VERSION

SQLITE_RESULT_CODES: Final = frozenset({1, 18, 19, 20, 23, 25})
"""ERROR, TOOBIG, CONSTRAINT, MISMATCH, AUTH and RANGE: the errors of SQLite that are the same on every host."""

_INPUT_ERRNOS: Final = frozenset({errno.EOVERFLOW, errno.EISDIR, errno.ENOTDIR, errno.ENAMETOOLONG})
"""These can describe an argument, such as a timestamp or the name of a time zone, and not the host."""

_LIBRARY_LOADERS: Final = frozenset({"ctypes", "cffi"})
"""Packages that report a missing shared library with an `OSError` that has no errno."""

_ERRNO_CLASSES: Final = tuple(cls for cls in OSError.__subclasses__() if cls.__module__ == "builtins")
"""Classes such as `FileNotFoundError` and `ConnectionError`, which stand for an errno even if they have none."""

_NETWORK_PACKAGES: Final = frozenset({"requests", "smtplib", "urllib"})
"""Packages that report the failure of a server with an `OSError` that has no errno."""

_SQLITE_CODE_ATTRIBUTES: Final = {"sqlite3": "sqlite_errorcode", "apsw": "result"}

_TIMEOUT_MODULES: Final = frozenset({"queue", "_queue"})
"""Modules whose exceptions report a timeout without having the word in their names."""


def is_local_error(error: BaseException) -> bool:
    """Whether an exception is an error of this host. Ask before the next entry is applied."""
    if isinstance(error, OSError | SystemExit):
        owner = _raising_state_machine(error)
        return owner is None or not is_active(owner) or not is_input_error(error)
    return _is_host_fault(error) or _is_host_fault_of_sqlite(error.__cause__)  # SQLAlchemy, for one, wraps these


def is_input_error(error: BaseException) -> bool:
    """Whether this is an `OSError` or a `SystemExit` that would be a result in a transactional class."""
    owner = _raising_state_machine(error)
    if owner is None or not isinstance(error, OSError | SystemExit):
        return False
    version = cluster_version_of(owner.clock)
    # An unknown name is a result, whatever is behind it: `ZoneInfo("Mars")` raises `KeyError` for a missing file.
    ends = (LookupError,) if version >= INPUT_ERRORS_VERSION else ()
    return not any(_is_local_by_itself(each, type(owner), version) for each in _chain(error, ends))


def _is_local_by_itself(error: BaseException, cls: type, cluster_version: int) -> bool:
    """Whether one exception of a chain points to the host, whatever its causes are. `cls` has run the command."""
    if isinstance(error, SystemExit):
        return cluster_version < ARGPARSE_VERSION or not _is_exit_of_a_parser(error)
    if not isinstance(error, OSError):
        return _is_host_fault(error) or (_is_timeout(error) and not _was_raised_by_user(error, cls))
    if _was_raised_by_user(error, cls):
        return isinstance(error.errno, int)  # with two arguments, `errno` is the first one, whatever that is
    if cluster_version >= HOST_FAULTS_VERSION and _is_about_library_or_mount(error):
        return True
    return cluster_version < INPUT_ERRORS_VERSION or not _is_about_input(error)


def _is_exit_of_a_parser(error: SystemExit) -> bool:
    """Whether `exit` or `error` of an `ArgumentParser` has exited. A subclass may have overridden these methods.

    A function that the parser only calls, such as the `type` of an argument, may exit because its host lacks something.
    """
    argparse = sys.modules.get("argparse")
    frames = _frames(error)
    if argparse is None or not frames:
        return False
    origin = frames[-1]
    return origin.f_code.co_name in ("exit", "error") and isinstance(first_argument(origin), argparse.ArgumentParser)


def _is_about_library_or_mount(error: OSError) -> bool:
    """Whether this host lacks a shared library, or has a directory in place of a file or the reverse.

    Docker creates such a directory for a mount whose source is missing. But `ZoneInfo("Europe")` and
    `ZoneInfo("UTC/x")` fail with the same errnos, on every host.
    """
    packages = {module_name(frame).partition(".")[0] for frame in _frames(error)}
    if error.errno in (errno.EISDIR, errno.ENOTDIR):
        return "zoneinfo" not in packages
    return not packages.isdisjoint(_LIBRARY_LOADERS)


def _is_about_input(error: OSError) -> bool:
    """Whether an error that the user's code has not raised describes a value, and not the host or the network."""
    origin = error_origin(error)
    # A function in C that Octopii has only called, such as the key of a sort, belongs to the command.
    if origin is None or (origin.is_raise_statement and origin.module.partition(".")[0] == "octopii"):
        return False
    packages = {base.__module__.partition(".")[0] for base in type(error).__mro__}
    if "ssl" in packages:  # its number is no errno; subclasses and OpenSSL's library "SSL" report on a connection
        return OSError in type(error).__bases__ and getattr(error, "library", None) != "SSL"
    if isinstance(error.errno, int) and error.errno:  # `gettext` passes 0 for a malformed catalogue
        return error.errno in _INPUT_ERRNOS
    if "shutil" in packages:  # it works on files, and `copytree` collects their errnos as text
        return type(error).__name__ == "ReadError"
    if packages & _NETWORK_PACKAGES:
        return isinstance(error, ValueError)  # such as a malformed URL
    return not (isinstance(error, _ERRNO_CLASSES) or _is_timeout(error))


def _is_host_fault(error: BaseException) -> bool:
    return isinstance(error, MemoryError) or not isinstance(error, Exception) or _is_host_fault_of_sqlite(error)


def _is_host_fault_of_sqlite(error: BaseException | None) -> bool:
    attribute = _SQLITE_CODE_ATTRIBUTES.get(type(error).__module__)
    code = getattr(error, attribute, None) if attribute else None
    return isinstance(code, int) and code > 0 and code & 0xFF not in SQLITE_RESULT_CODES


def _is_timeout(error: BaseException) -> bool:
    return any("Timeout" in base.__name__ or base.__module__ in _TIMEOUT_MODULES for base in type(error).__mro__)


def _chain(error: BaseException, ends: tuple[type[Exception], ...]) -> Iterator[BaseException]:
    """Yield an exception and all that led to it, also those that `from None` hides, but none behind one of `ends`."""
    pending: list[BaseException | None] = [error]
    seen = {id(None)}
    while pending:
        each = pending.pop()
        if each is not None and id(each) not in seen:
            seen.add(id(each))
            yield each
            if not isinstance(each, ends):
                pending += [each.__cause__, each.__context__]
            pending += each.exceptions if isinstance(each, BaseExceptionGroup) else ()


def _frames(error: BaseException) -> list[FrameType]:
    """Return the frames that an exception has left, the innermost last."""
    return [frame for frame, _ in traceback.walk_tb(error.__traceback__)]


def _raising_state_machine(error: BaseException) -> StateMachine | None:
    """Return the innermost state machine whose method the exception has left: the part, not the composite."""
    for frame in reversed(_frames(error)):
        if isinstance(first := first_argument(frame), StateMachine):
            return first
    return None


def _was_raised_by_user(error: BaseException, cls: type) -> bool:
    """Whether the exception began at a `raise` in the package of the class, or in a module that is not installed."""
    origin = error_origin(error)
    if origin is None or not origin.is_raise_statement:
        return False
    package = origin.module.partition(".")[0]
    if package == "octopii":
        return False
    if any(base.__module__.partition(".")[0] == package for base in cls.__mro__ if issubclass(base, StateMachine)):
        return True
    is_installed = "site-packages" in origin.filename or "dist-packages" in origin.filename
    return not is_installed and package not in sys.stdlib_module_names
