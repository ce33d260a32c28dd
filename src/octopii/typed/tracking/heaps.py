"""Lets `heapq` work on the lists of the state.

Its functions are written in C, and write into a list without calling its methods. No subclass can notice that. So
`install` wraps them: for a list of the state they make the same moves as tracked writes, and for any other list they
call the original.
"""

import functools
import heapq
import operator
import pkgutil
import sys
import types
from collections.abc import Callable
from typing import Any, Final

from octopii.interpreter import replace_functions
from octopii.typed.tracking.sequences import TrackedList

Precedes = Callable[[Any, Any], Any]


def _push(precedes: Precedes, heap: TrackedList, item: Any) -> None:
    heap.append(item)
    item, path = heap[-1], [len(heap) - 1]
    while path[-1] and precedes(item, heap[parent := (path[-1] - 1) >> 1]):
        path.append(parent)
    if len(path) > 1:
        _shift(heap, path, item)


def _pop(precedes: Precedes, heap: TrackedList) -> Any:
    if not heap:
        raise IndexError("index out of range")
    last = heap.pop()
    return _replace_first(precedes, heap, last) if heap else last


def _replace(precedes: Precedes, heap: TrackedList, item: Any) -> Any:
    if not heap:
        raise IndexError("index out of range")
    return _replace_first(precedes, heap, heap._stored(item))


def _push_pop(precedes: Precedes, heap: TrackedList, item: Any) -> Any:
    return _replace(precedes, heap, item) if heap and precedes(heap[0], item) else item


def _replace_first(precedes: Precedes, heap: TrackedList, item: Any) -> Any:
    """Go down to a leaf, and from there up to the place of `item`. This orders equal items as `heapq` does."""
    first, path, child, length = heap[0], [0], 1, len(heap)
    while child < length:
        if child + 1 < length and not precedes(heap[child], heap[child + 1]):
            child += 1
        path.append(child)
        child = 2 * child + 1
    while len(path) > 1 and precedes(item, heap[path[-1]]):
        path.pop()
    _shift(heap, path, item)
    return first


def _shift(heap: TrackedList, path: list[int], item: Any) -> None:
    """Move each item of a path one step towards its start, and put `item` at its end."""
    heap._assign(path, [*[heap[index] for index in path[1:]], item])


class _Wrapper:
    """Takes the place of one function of `heapq`. A plain function would be bound as the attribute of a class."""

    def __init__(self, name: str, original: Callable[..., Any]) -> None:
        functools.update_wrapper(self, original)
        self._name, self._original = name, original
        self._tracked: Callable[..., Any]
        if (base := _base_name(name)) == "heapify":
            self._tracked = functools.partial(TrackedList._rearrange, function=original)
        else:
            precedes = (lambda left, right: right < left) if name.endswith("_max") else operator.lt
            self._tracked = functools.partial(_MOVES[base], precedes)

    def __call__(self, heap: Any, /, *item: Any) -> Any:
        return self._tracked(heap, *item) if type(heap) is TrackedList else self._original(heap, *item)

    def __reduce__(self) -> tuple[Any, ...]:
        """Load as whatever `heapq` has under this name, so that the other process needs no Octopii."""
        return pkgutil.resolve_name, (f"heapq:{self._name}",)

    def __repr__(self) -> str:
        return f"<Octopii's wrapper of {self._original!r}>"


def _base_name(name: str) -> str:
    return name.lstrip("_").removesuffix("_max")


_MOVES: Final[dict[str, Any]] = {
    "heappush": _push,
    "heappop": _pop,
    "heapreplace": _replace,
    "heappushpop": _push_pop,
}

_unwrapped: Final[set[str]] = set()
"""The names in `heapq` whose built-in function still needs a wrapper."""


@functools.cache
def install() -> None:
    """Wrap the functions of `heapq`, also where a module has imported them by name.

    A function that the program has put there may call the original, so it is wrapped too. A mock stays in its place.
    """
    _unwrapped.update(name for name in list(vars(heapq)) if _base_name(name) in ("heapify", *_MOVES))
    _wrap(lambda function: type(function).__module__ != "unittest.mock")


def wrap_remaining() -> None:
    """Wrap the functions that a test had patched during `install`: the end of a patch brings back the original."""
    if _unwrapped:
        _wrap(_is_builtin)


def _is_builtin(function: object) -> bool:
    return type(function) is types.BuiltinFunctionType


def _wrap(is_wanted: Callable[[object], bool]) -> None:
    functions = {name: getattr(heapq, name) for name in sorted(_unwrapped)}
    if wrappers := {id(each): _Wrapper(name, each) for name, each in functions.items() if is_wanted(each)}:
        _replace_everywhere(wrappers)
    _unwrapped.difference_update(name for name, each in functions.items() if _is_builtin(each))


def _replace_everywhere(wrappers: dict[int, _Wrapper]) -> None:
    """Replace the functions, but none in the module of the program that defines it."""
    for name, module in list(sys.modules.items()):
        package = name.partition(".")[0]
        sees_state = package != "octopii" and package not in sys.stdlib_module_names
        if type(module) is types.ModuleType and (module is heapq or sees_state):
            names = list(vars(module).values())
            if any(value is heapq or id(value) in wrappers for value in names):
                imported = {key: each for key, each in wrappers.items() if module is heapq or each.__module__ != name}
                replace_functions(module, imported)
