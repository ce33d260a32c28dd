"""Threads and locks of the system, also in a program where gevent has replaced them by greenlets and their locks."""

import sys
import threading
from collections.abc import Callable
from typing import Any


def uses_gevent() -> bool:
    """Whether gevent has replaced threads by greenlets."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and bool(monkey.is_module_patched("threading"))


def has_greenlets() -> bool:
    """Whether gevent has replaced threads or sockets. Some libraries only import it, which changes nothing."""
    monkey = sys.modules.get("gevent.monkey")
    return monkey is not None and any(map(monkey.is_module_patched, ("threading", "socket")))


def unpatched(module: str, name: str) -> Any:
    """Return a function of an imported module as it was before gevent's patches."""
    monkey = sys.modules.get("gevent.monkey")
    if monkey is not None and monkey.is_module_patched(module):
        return monkey.get_original(module, name)
    return getattr(sys.modules[module], name)


def start_daemon(run: Callable[[], None], name: str) -> None:
    """Call `run` on a new thread of the system. Raises `RuntimeError` if there can be none."""
    if uses_gevent():
        unpatched("_thread", "start_new_thread")(run, ())
    else:
        threading.Thread(target=run, name=name, daemon=True).start()
