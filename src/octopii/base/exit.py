"""Exit functions of modules that may be loaded late.

Python ignores what is registered with `atexit` while it calls those functions. `import octopii` loads this module, so
its hook also serves a module that the program first needs in an `atexit` function.
"""

import atexit
from collections.abc import Callable
from typing import Final

_FUNCTIONS: Final[list[Callable[[], None]]] = []


def call_at_exit(function: Callable[[], None]) -> None:
    """Call a function after the `atexit` functions that were registered since `import octopii`."""
    _FUNCTIONS.append(function)


@atexit.register
def _call_functions() -> None:
    for function in _FUNCTIONS:
        function()
