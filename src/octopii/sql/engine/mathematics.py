"""SQLite's mathematical functions, with the same digits on every host.

SQLite's own call the host's C library. These compute with mpmath, which uses only integers, and round once at the end.
Arguments, NULLs and infinities are treated as in SQLite.
"""

import math
import re
import threading
from collections.abc import Callable
from functools import cache, partial
from typing import Any, Final

from octopii.sql.functions import Function
from octopii.sql.messages import Value

PRECISION_BITS = 128
"""A float has 53. The others keep mpmath's own last bit, which may depend on its caches, from reaching the result."""

_NUMBER: Final = re.compile(r"\s*+[-+]?(?:\d++\.?\d*+|\.\d++)(?:[eE][-+]?\d++)?\s*+", re.ASCII)

_lock: Final = threading.Lock()  # the caches of mpmath are not safe for threads, and slow reads run on their own


@cache
def _context() -> Any:
    import mpmath  # clients do not need it

    context = mpmath.MPContext()
    context.prec = PRECISION_BITS
    return context


def _compute(name: str, *numbers: float) -> float | None:
    """Call a function of mpmath. Returns None if the result is no real number."""
    with _lock:
        context = _context()
        result = getattr(context, name)(*numbers)
        return float(result) if isinstance(result, context.mpf) and not context.isnan(result) else None


def _is_special(*numbers: float) -> bool:
    """Whether there is a zero or an infinity, for which the C standard lists the results."""
    return any(number == 0 or math.isinf(number) for number in numbers)


def _logarithm(base: float, x: float) -> float | None:
    return _compute("log", x, base) if x > 0 else None


def _natural_logarithm(x: float) -> float | None:
    return _compute("ln", x) if x > 0 else None


def _quotient_of_logarithms(base: float, x: float) -> float | None:
    """SQLite rounds both logarithms before it divides. The exact result has another last digit for most numbers."""
    dividend, divisor = _natural_logarithm(x), _natural_logarithm(base)
    if dividend is None or not divisor:
        return None
    return None if math.isnan(quotient := dividend / divisor) else quotient


def _power(x: float, y: float) -> float | None:
    if x == 0 and y < 0:
        return math.copysign(math.inf, x if y % 2 == 1 else 1)
    return math.pow(x, y) if _is_special(x, y) else _compute("power", x, y)


def _arc_tangent(y: float, x: float) -> float | None:
    return math.atan2(y, x) if _is_special(y, x) else _compute("atan2", y, x)


def is_number(value: Value) -> bool:
    """Whether SQLite's functions take an argument for a number."""
    return isinstance(value, int | float) or (isinstance(value, str) and _NUMBER.fullmatch(value) is not None)


def _call(function: Callable[..., float | None], *values: Value) -> float | None:
    return function(*map(float, values)) if all(map(is_number, values)) else None


_SAME_IN_MPMATH: Final = (
    "acos", "acosh", "asin", "asinh", "atan", "atanh", "cos", "cosh", "exp", "sin", "sinh", "tan", "tanh",
)  # fmt: skip

MATHEMATICAL_FUNCTIONS: Final = (
    *(Function(name, partial(_call, partial(_compute, name)), arguments=1) for name in _SAME_IN_MPMATH),
    Function("ln", partial(_call, _natural_logarithm), arguments=1),
    Function("log", partial(_call, _logarithm, 10), arguments=1),
    Function("log", partial(_call, _quotient_of_logarithms), arguments=2),
    Function("log10", partial(_call, _logarithm, 10), arguments=1),
    Function("log2", partial(_call, _logarithm, 2), arguments=1),
    Function("pow", partial(_call, _power), arguments=2),
    Function("power", partial(_call, _power), arguments=2),
    Function("atan2", partial(_call, _arc_tangent), arguments=2),
)
"""The functions that writes use. With them in `sql_functions`, all reads use them too.

IEEE 754 defines the results of the others, such as `sqrt` and `mod`, so SQLite's own will do.
"""

_BY_SIGNATURE: Final = {(each.name, each.arguments): each.function for each in MATHEMATICAL_FUNCTIONS}


def portable_math(name: str, *numbers: float) -> float | None:
    """Return what a mathematical function of SQL returns, such as `portable_math("pow", 2, 0.5)`.

    Use it in your own SQL functions, because the last digit of the module `math` depends on the host. Raises
    `ValueError` for an unknown function.
    """
    if (function := _BY_SIGNATURE.get((name, len(numbers)))) is None:
        known = ", ".join(f"{each}/{count}" for each, count in _BY_SIGNATURE)
        raise ValueError(f"there is no function {name} with {len(numbers)} arguments; there are {known}")
    result: float | None = function(*numbers)
    return result
