"""SQL functions and aggregates in Python, which a subclass of `SqliteStateMachine` lists in `sql_functions`.

Every member calls them, so the same arguments have to give the same result on every host.
"""

import random
import re
from collections.abc import Callable
from dataclasses import KW_ONLY, dataclass
from typing import Any, Final, Protocol

MAX_FUNCTION_ARGUMENTS = 127
"""Maximum arguments of a function. Every build of SQLite accepts that many."""

RESERVED_NAMES: Final = frozenset({"random", "randomblob", "changes", "total_changes", "load_extension"})
"""The built-in functions that `sql_functions` cannot replace."""

_NAME: Final = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,254}")


class FunctionContext(Protocol):
    """The time and the random numbers of the running statement, which are the same on every member."""

    @property
    def rng(self) -> random.Random:
        """The generator behind SQL's `random()`. Anyone who can read the log can compute its numbers."""
        ...

    def now(self) -> float:
        """Return the time of `CURRENT_TIMESTAMP`, in seconds since 1970."""
        ...


class Accumulator(Protocol):
    """Computes an aggregate for one group of rows, as for `create_aggregate` of the module `sqlite3`."""

    @property
    def step(self) -> Callable[..., object]:
        """The method that takes the arguments of one row."""
        ...

    def finalize(self) -> Any:
        """Return the result. It is also called for a group without rows."""
        ...


@dataclass(frozen=True)
class Function:
    """An SQL function. It gets and returns None, int, float, str or bytes.

    `arguments` is the number of arguments, or -1 for any. With `takes_context`, the function first gets a
    `FunctionContext`, and cannot be part of an index or a generated column. Raises `TypeError` or `ValueError` for
    wrong fields. The function replaces a built-in one with the same name and number of arguments.

    The same arguments have to give the same result on every host:

    - Instead of `time`, `random` or `uuid`, use `now()` and `rng` of the context.
    - Instead of `math.sin`, `math.exp` or `**` with floats, use `portable_math`.
    - Instead of the host's time zones, use the package `tzdata`.
    - List the packages that your functions use, as in `sql_libraries = ["tzdata"]`, so that their versions count as
      part of the program.

    An exception fails only its statement, with an `OperationalError`. In a transaction, the message has only the
    exception's name, because its text may differ between hosts. To choose the text, raise `sql.DataError("...")`. An
    `OSError`, `MemoryError` or `ImportError` counts as a fault of the host, and halts the member if it is raised during
    a commit.

    Each call counts as 200 steps towards `MAX_STEPS`, so a statement of a transaction that writes can make fewer than a
    million calls. Update a larger table in parts.
    """

    name: str
    function: Callable[..., Any]
    _: KW_ONLY
    arguments: int = -1
    takes_context: bool = False

    def __post_init__(self) -> None:
        _check(self.name, self.function, self.arguments)


@dataclass(frozen=True)
class Aggregate:
    """An SQL aggregate. `factory`, usually a class, returns an object with `step` and `finalize` for each group.

    Even an empty group gets a new object. The rules of `Function` apply, and an aggregate cannot be a window function.
    """

    name: str
    factory: Callable[[], Accumulator]
    _: KW_ONLY
    arguments: int = -1

    def __post_init__(self) -> None:
        _check(self.name, self.factory, self.arguments)


def _check(name: str, function: object, arguments: int) -> None:
    if not isinstance(name, str) or not _NAME.fullmatch(name):
        raise ValueError(f"the name of an SQL function has to be letters, digits and underscores, not {name!r:.100}")
    if name.lower() in RESERVED_NAMES:
        raise ValueError(f"{name}() cannot be replaced: choose another name")
    if not callable(function):
        raise TypeError(f"{name}() needs a function or a class, not {function!r:.100}")
    if type(arguments) is not int or not -1 <= arguments <= MAX_FUNCTION_ARGUMENTS:
        raise ValueError(
            f"arguments of {name}() has to be their number, up to {MAX_FUNCTION_ARGUMENTS}, or -1 for any, "
            f"not {arguments!r:.100}"
        )
