"""The end of the program: how it has come about, and exit functions of modules that may be loaded late.

Python ignores what is registered with `atexit` while it calls those functions. `import octopii` loads this module, so
its hook also serves a module that the program first needs in an `atexit` function.
"""

import atexit
import sys
from collections.abc import Callable
from typing import Final

_FUNCTIONS: Final[list[Callable[[], None]]] = []


def call_at_exit(function: Callable[[], None]) -> None:
    """Call a function after the `atexit` functions that were registered since `import octopii`."""
    _FUNCTIONS.append(function)


def has_crashed() -> bool:
    """Whether an uncaught exception has ended the program. An `atexit` function cannot see it in `sys.exception()`."""
    import threading  # only here, because a program may import Octopii before gevent patches that module

    return hasattr(sys, "last_value") and not threading.main_thread().is_alive()


@atexit.register
def _call_functions() -> None:
    for function in _FUNCTIONS:
        function()
