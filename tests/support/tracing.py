"""Measures work in lines and calls of Python, which do not depend on the speed of the host."""

import gc
import sys


def lines_of(action, *arguments):
    """The number of lines of Python that an action runs."""
    return _trace(action, arguments).count("line")


def calls_of(action, *arguments):
    """The number of Python functions that an action runs, including itself."""
    return _trace(action, arguments).count("call")


def _trace(action, arguments):
    """Return the events of a trace function during an action."""
    events, before = [], sys.gettrace()

    def trace(_frame, event, _argument):
        events.append(event)
        return trace

    # A collection would run finalizers of earlier tests, and the callback of Hypothesis.
    gc.disable()
    sys.settrace(trace)
    try:
        action(*arguments)
    finally:
        sys.settrace(before)
        gc.enable()
    return events
