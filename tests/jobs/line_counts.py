"""Measures work in lines of Python, which do not depend on the speed of the host."""

import sys


def lines_of(action):
    """The number of lines of Python that an action runs."""
    count, before = 0, sys.gettrace()

    def trace(*_):
        nonlocal count
        count += 1
        return trace

    sys.settrace(trace)
    try:
        action()
    finally:
        sys.settrace(before)
    return count
