"""Lets `heapq` work on the lists of the state.

Its functions are written in C, and write into a list without calling its methods. No subclass can notice that. So
`install` wraps them: for a list of the state they make the same moves as tracked writes, and for any other list they
call the original.
"""

import functools
import heapq
import operator
import sys
import types
from collections.abc import Callable
from typing import Any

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


def _wrap(original: Any, tracked: Callable[..., Any]) -> Any:
    def dispatch(function: Any, heap: Any, /, *item: Any) -> Any:
        return tracked(heap, *item) if type(heap) is TrackedList else function(heap, *item)

    # A bound method, because a plain function would be bound again as the attribute of a class.
    return types.MethodType(functools.update_wrapper(dispatch, original), original)


@functools.cache
def install() -> None:
    """Wrap the functions of `heapq`, also where a module has imported them by name."""
    wrappers: dict[Any, Any] = {}
    moves: dict[str, Any] = {"heappush": _push, "heappop": _pop, "heapreplace": _replace, "heappushpop": _push_pop}
    for name, original in list(vars(heapq).items()):
        base = name.lstrip("_").removesuffix("_max")
        if base == "heapify":
            tracked = functools.partial(TrackedList._rearrange, function=original)
        elif base in moves:
            precedes = (lambda left, right: right < left) if name.endswith("_max") else operator.lt
            tracked = functools.partial(moves[base], precedes)
        else:
            continue
        wrappers[id(original)] = _wrap(original, tracked)
    for name, module in list(sys.modules.items()):
        package = name.partition(".")[0]
        sees_state = package != "octopii" and package not in sys.stdlib_module_names
        if type(module) is types.ModuleType and (module is heapq or sees_state):
            names = list(vars(module).values())
            if any(value is heapq or id(value) in wrappers for value in names):
                replace_functions(module, wrappers)
