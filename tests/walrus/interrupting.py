"""Interrupts a program at every point where a signal handler could raise an exception.

CPython runs signal handlers when a function is entered, after a call, and when a loop jumps back. `Interrupter`
stops at these points in the code of the log and of `threading`, and forks a process that raises an exception there. So
the program has to run only once.
"""

import dis
import functools
import itertools
import os
import signal
import sys
import traceback
from collections.abc import Callable
from types import CodeType, FrameType
from typing import Any, Final

import pytest

from octopii.walrus import Log

ERRORS: Final = (KeyboardInterrupt, SystemExit, TimeoutError)

_PLACES = ("octopii/walrus/", "/threading.py")
_MAX_SECONDS = 100  # for the check after an interruption; then it counts as a hang


@functools.cache
def _reachable(code: CodeType) -> frozenset[int]:
    """Return the offsets of the instructions before which a signal handler may run.

    An exception after a call belongs to the call, not to the next instruction. If these two have different `except` or
    `finally` clauses, a trace function cannot raise the exception in the right place, so the point is omitted.
    """
    handlers: dict[int, int] = {}
    for entry in dis._parse_exception_table(code):  # type: ignore[attr-defined]
        handlers |= dict.fromkeys(range(entry.start, entry.end, 2), entry.target)
    instructions = [each for each in dis.get_instructions(code) if each.opname != "CACHE"]
    reached = [
        (before.offset, after.offset)
        for before, after in itertools.pairwise(instructions)
        if before.opname.startswith(("CALL", "RESUME"))
    ]
    reached += [(each.offset, each.argval) for each in instructions if "JUMP_BACKWARD" in each.opname]
    return frozenset(after for before, after in reached if handlers.get(before) == handlers.get(after))


class Interrupter:
    """Interrupts copies of a program at the points for which `chooses` returns true.

    `passed` counts all points. `failures` has the points after which the check failed; its traceback is on stderr.
    """

    def __init__(self, chooses: Callable[[], bool]) -> None:
        self.passed = 0
        self.failures: list[int] = []
        self._chooses = chooses
        self._is_copy = False

    def run(self, function: Callable[[], None], check: Callable[[], None]) -> None:
        """Call the function on this thread, and `check` in each copy after the exception has left the function."""
        sys._getframe().f_trace_opcodes = True  # Python 3.12 looks for this when `settrace` is called
        sys.settrace(self._trace)
        try:
            try:
                function()
            except ERRORS:
                if not self._is_copy:
                    raise
            finally:
                sys.settrace(None)
            if self._is_copy:
                check()
                os._exit(0)
        except BaseException:
            if not self._is_copy:
                raise
            traceback.print_exc()
            sys.stderr.flush()
            os._exit(1)

    def _trace(self, frame: FrameType, event: str, _argument: object) -> Any:
        if not any(place in frame.f_code.co_filename for place in _PLACES):
            return None
        frame.f_trace_opcodes = True
        frame.f_trace_lines = False
        if event == "opcode" and frame.f_lasti in _reachable(frame.f_code):
            self.passed += 1
            if self._chooses():
                self._interrupt_copy()
        return self._trace

    def _interrupt_copy(self) -> None:
        process = _fork_with_logs()
        if process == 0:
            self._is_copy = True
            signal.alarm(_MAX_SECONDS)
            raise ERRORS[self.passed % len(ERRORS)]("from a signal handler")
        _, status = os.waitpid(process, 0)
        if status:
            self.failures.append(self.passed)


def _fork_with_logs() -> int:
    """Fork, and let the child use the logs of the parent. They have to be in memory."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(Log, "leave_to_parent", lambda _log: None)
        return os.fork()
