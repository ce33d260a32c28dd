"""Which exceptions of a state machine are errors of one host, and so cannot be the result of a command.

`MemoryError`, `OSError` (which includes `TimeoutError`) and SQLite's errors of disks and locks are local. But an
`OSError` can also be a *refusal* of a command's input:

- The user's code raises it without an errno, as in `raise PermissionError("not yours")`.
- A library or a function in C raises it for a bad value, as `gzip.decompress` does; see `_is_about_input`.

A refusal is a result if it comes from a class whose `transactional=True` is in effect, and no local error and no
library's timeout is among its causes and contexts. Older entries and other classes replay as they ran.

A fault of one host can look like a refusal, as a missing shared library does. The receipts then show the difference.
"""

import errno
import sys
import traceback
from collections.abc import Iterator
from typing import Final

from octopii.interpreter import error_origin, first_argument
from octopii.state_machine import StateMachine, cluster_version_of
from octopii.typed.transactional import is_active
from octopii.version import INPUT_ERRORS_VERSION

SQLITE_RESULT_CODES: Final = frozenset({1, 18, 19, 20, 23, 25})
"""ERROR, TOOBIG, CONSTRAINT, MISMATCH, AUTH and RANGE: the errors of SQLite that are the same on every host."""

_INPUT_ERRNOS: Final = frozenset({errno.EOVERFLOW, errno.EISDIR, errno.ENOTDIR, errno.ENAMETOOLONG})
"""These describe an argument, such as a timestamp or the name of a time zone, and not the host."""

_ERRNO_CLASSES: Final = tuple(cls for cls in OSError.__subclasses__() if cls.__module__ == "builtins")
"""Classes such as `FileNotFoundError` and `ConnectionError`, which stand for an errno even if they have none."""

_NETWORK_PACKAGES: Final = frozenset({"requests", "smtplib", "urllib"})
"""Packages that report the failure of a server with an `OSError` that has no errno."""

_SQLITE_CODE_ATTRIBUTES: Final = {"sqlite3": "sqlite_errorcode", "apsw": "result"}

_TIMEOUT_MODULES: Final = frozenset({"queue", "_queue"})
"""Modules whose exceptions report a timeout without having the word in their names."""


def is_local_error(error: BaseException) -> bool:
    """Whether an exception is an error of this host. Ask before the next entry is applied."""
    if isinstance(error, OSError):
        owner = _raising_state_machine(error)
        return owner is None or not is_active(owner) or not is_refusal(error)
    return _is_host_fault(error) or _is_host_fault_of_sqlite(error.__cause__)  # SQLAlchemy, for one, wraps these


def is_refusal(error: BaseException) -> bool:
    """Whether this is an `OSError` that would be a result in a transactional class."""
    owner = _raising_state_machine(error)
    if owner is None or not isinstance(error, OSError):
        return False
    accepts_input = cluster_version_of(owner.clock) >= INPUT_ERRORS_VERSION
    # An unknown name is a result, whatever is behind it: `ZoneInfo("Mars")` raises `KeyError` for a missing file.
    for each in _chain(error, ends=(LookupError,) if accepts_input else ()):
        if not isinstance(each, OSError):
            is_local = _is_host_fault(each) or (_is_timeout(each) and not _was_raised_by_user(each, type(owner)))
        elif _was_raised_by_user(each, type(owner)):
            is_local = isinstance(each.errno, int)  # with two arguments, `errno` is the first one, whatever that is
        else:
            is_local = not (accepts_input and _is_about_input(each))
        if is_local:
            return False
    return True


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


def _raising_state_machine(error: BaseException) -> StateMachine | None:
    """Return the innermost state machine whose method the exception has left: the part, not the composite."""
    for frame, _ in reversed(list(traceback.walk_tb(error.__traceback__))):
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
