"""What a forked process does with the logs, nodes and clients of its parent.

The child has copies of all objects and descriptors, but none of the threads. It must not write to the parent's files or
connections. And if it kept the descriptors, the parent's locks, port and connections would outlive the parent. So each
object gives up its share in the child, at the fork.
"""

import os
import weakref
from collections.abc import Callable
from typing import Final, Protocol


class Inheritable(Protocol):
    """An object that a forked process must not use as it is."""

    def leave_to_parent(self) -> None:
        """Give up descriptors, and refuse all calls or begin anew. Write nothing, and wait for no lock."""
        ...


_OBJECTS: Final["weakref.WeakValueDictionary[int, Inheritable]"] = weakref.WeakValueDictionary()
"""By id, because a mapping has no hash."""


def leave_at_fork(owner: Inheritable) -> None:
    """Call `leave_to_parent` in every process that is forked while the object exists."""
    _OBJECTS[id(owner)] = owner


def call_after_fork(function: Callable[[], object]) -> None:
    """Call a function in every process that is forked from now on. Windows cannot fork."""
    if hasattr(os, "register_at_fork"):
        os.register_at_fork(after_in_child=function)


def leave_descriptor(descriptor: int) -> None:
    """Give up a descriptor that a library owns.

    It refers to the null device from now on. If it were closed, the library might later close another file that has got
    the same number.
    """
    null = os.open(os.devnull, os.O_RDWR | os.O_CLOEXEC)
    os.dup2(null, descriptor, inheritable=False)
    os.close(null)


def _leave_all() -> None:
    for owner in list(_OBJECTS.values()):
        owner.leave_to_parent()


call_after_fork(_leave_all)
