"""`percentile` and `percentile_cont`, with the same digits on every host.

SQLite interpolates with two products and a sum, and its build for ARM leaves one product unrounded. These round both,
as SQLite 3.55 does on x86, and have its errors. `median` keeps its speed, because halves are exact but for the tiniest
floats, and `percentile_disc` does not interpolate.

As in SQLite, a value takes 8 bytes, and a call counts no further steps. So `MAX_STEPS` limits the memory.
"""

import heapq
import math
from array import array
from bisect import bisect_left, insort
from functools import partial
from typing import Any, Final

import apsw

from octopii.sql.engine.calls import Functions
from octopii.sql.engine.mathematics import is_number
from octopii.sql.messages import Value

MAX_SORTED_AT_ONCE = 100_000
"""Maximum values in one sort, which holds the interpreter lock and needs 32 bytes for each."""

_TOLERANCE: Final = 0.001  # by which the fractions of two rows may differ

# For each function, the fraction that stands for the highest value.
_FUNCTIONS: Final = {"percentile": 100.0, "percentile_cont": 1.0}


def define_percentiles(connection: apsw.Connection, own_functions: Functions) -> None:
    """Replace SQLite's functions, except those that the `own_functions` of a class replace."""
    for name, whole in _FUNCTIONS.items():
        if not any(each.name.lower() == name and each.arguments in (-1, 2) for each in own_functions):
            factory: Any = partial(_Percentile, name, whole)
            connection.create_window_function(name, factory, 2, flags=apsw.SQLITE_INNOCUOUS)


def _error(message: str) -> apsw.Error:
    error: Any = apsw.exception_for(apsw.SQLITE_ERROR)
    error.args = (message,)
    return error  # type: ignore[no-any-return]


class _Percentile:
    """The values of one group or window."""

    def __init__(self, name: str, whole: float) -> None:
        self._name = name
        self._whole = whole
        self._argument: Value = math.nan  # the first row's; until then, one that equals none
        self._fraction: float | None = None
        self._values = array("d")
        self._is_sorted = False  # from the first result on, because a window asks again after each row

    def step(self, value: Value, argument: Value) -> None:
        if argument != self._argument:
            self._check_fraction(argument)
        if value is None:
            return
        if isinstance(value, (str, bytes)):
            raise _error(f"input to {self._name}() is not numeric")
        if math.isinf(value):
            raise _error(f"Inf input to {self._name}()")
        if self._is_sorted:
            insort(self._values, float(value))
        else:
            self._values.append(value)

    def _check_fraction(self, argument: Value) -> None:
        fraction = float(argument) / self._whole if is_number(argument) else math.nan
        if not 0 <= fraction <= 1:
            raise _error(f"the fraction argument to {self._name}() is not between 0.0 and {self._whole}")
        if self._fraction is None:
            self._argument = argument
            self._fraction = fraction
        elif abs(self._fraction - fraction) > _TOLERANCE:
            raise _error(f"the fraction argument to {self._name}() is not the same for all input rows")

    def inverse(self, value: Value, _argument: Value) -> None:
        if value is not None:
            values = self._sorted()
            number = float(value)
            index = bisect_left(values, number)
            if index < len(values) and values[index] == number:  # a value such as `random()` may have changed
                del values[index]

    def value(self) -> float | None:
        values = self._sorted()
        if not values:
            return None
        assert self._fraction is not None
        position = self._fraction * (len(values) - 1)
        index = int(position)
        weight = position - index
        return (1 - weight) * values[index] + weight * values[index + 1] if weight else values[index]

    final = value

    def _sorted(self) -> "array[float]":
        if not self._is_sorted:
            starts = range(0, len(self._values), MAX_SORTED_AT_ONCE)
            runs = [array("d", sorted(self._values[start : start + MAX_SORTED_AT_ONCE])) for start in starts]
            self._values = runs[0] if len(runs) == 1 else array("d", heapq.merge(*runs))
            self._is_sorted = True
        return self._values
