"""Makes sure that a statement has enough of Python's stack for any way that it may take.

A `RecursionError` is a result of a command, and all members run a command at the same depth (`node/workers.py`). But
they differ in how much deeper a statement goes: one has it in its cache, while another has to open a connection, to
compile the statement, or to run the transaction again. So each statement first requires the room for the longest way.
The commit and the end of a nested command need no check, because they begin higher up than a statement that has passed.
"""

import sys
from collections.abc import Callable
from functools import partial
from typing import Any, Final

RESERVED_FRAMES: Final = 64
"""Levels of the stack that a statement requires. It decides results, so a change needs a cluster version.

The first statement of a new cluster needs the most, because it runs the scripts. That is about half of the reserve.
"""

TOO_DEEP: Final = (
    f"a statement needs {RESERVED_FRAMES} free levels of Python's stack: replace the recursion with a loop, or with "
    "WITH RECURSIVE"
)

require_reserve: Callable[[], object]
"""Raises `RecursionError` unless the reserve is free."""

if sys.version_info < (3, 12):
    # Here, recursion in C counts towards the same limit, and `isinstance` recurses into nested tuples. A direct call
    # would need one level less once Python has optimised it, but a call through `partial` is never optimised.
    _nested: Any = object
    for _ in range(RESERVED_FRAMES):
        _nested = (_nested,)
    require_reserve = partial(isinstance, None, _nested)
else:
    # Here, only functions in Python count. A chain of them takes half the time of one that counts down.
    def _calling(inner: Callable[[], object]) -> Callable[[], object]:
        return lambda: inner()

    require_reserve = object
    for _ in range(RESERVED_FRAMES):
        require_reserve = _calling(require_reserve)
