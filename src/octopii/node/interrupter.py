"""Interrupts a query on the apply thread, at the request of another thread.

An asynchronous exception could land anywhere: in the next command, or between a lock and its `try`. So the other thread
only switches tracing on. The apply thread then checks for itself that the query is still running, and raises
`QueryInterrupted` where a loop begins its next round or a function calls itself. Python code cannot run for ever
without doing one of these. It never does so in Octopii or in the standard library, whose locks the node uses too.

Tracing is off at all other times, and costs nothing. Python 3.11 has no public way to start it on another thread.
"""

import ctypes
import dis
import sys
import threading
from collections.abc import Iterator
from types import CodeType, FrameType
from typing import Any, Final

import msgspec

from octopii.background import QueryInterrupted
from octopii.program import BOOKKEEPING_FUNCTIONS
from octopii.replica.apply.running_call import RunningCall
from octopii.wire.entries import CommandResult

_BOOKKEEPING: Final = frozenset(function.__code__ for function in BOOKKEEPING_FUNCTIONS)
"""What changes a typed state before or after a query, and may call the user's code meanwhile."""

_NOT_THE_USERS: Final = sys.stdlib_module_names | {"octopii", "msgspec", "pydantic", "sortedcontainers"}
"""The last three do a part of Octopii's work."""


def user_frames(frame: FrameType | None) -> Iterator[FrameType]:
    """Yield the frames of a stack that belong neither to Octopii nor to the standard library, the innermost first."""
    return filter(_is_users, _stack(frame))


def _is_users(frame: FrameType) -> bool:
    return str(frame.f_globals.get("__name__")).partition(".")[0] not in _NOT_THE_USERS


def _stack(frame: FrameType | None) -> Iterator[FrameType]:
    while frame is not None:
        yield frame
        frame = frame.f_back


class Interruption(msgspec.Struct, frozen=True):
    """A request to interrupt the query whose result would be `results[position]`."""

    results: list[CommandResult]
    position: int
    reason: str
    ends_work: bool


class Interrupter:
    """The apply thread runs inside `with interrupter`."""

    def __init__(self, running: RunningCall) -> None:
        self._running = running
        self._wanted: Interruption | None = None
        self._lock = threading.Lock()  # keeps the thread from ending while another one switches its tracing on
        self._tracing: _Tracing | None = None

    def __enter__(self) -> None:
        self._tracing = _Tracing(self)

    def __exit__(self, *_error: object) -> None:
        with self._lock:
            if self._tracing is not None:
                self._tracing.close()
            self._tracing = None

    def interrupt(self, wanted: Interruption) -> None:
        """Interrupt a query once, if it is still running. Repeat this: it may catch the exception, or be in C."""
        with self._lock:
            if self._tracing is not None:
                self._wanted = wanted
                self._tracing.start()

    @property
    def due(self) -> Interruption | None:
        """The request, if it is for the query that is running. Only the apply thread can rely on this."""
        wanted, queries = self._wanted, self._running.queries
        if wanted is None or queries is None or queries[1] is not wanted.results or len(queries[1]) != wanted.position:
            return None
        return wanted

    def maybe_raise(self, frame: FrameType, *, is_call: bool) -> None:
        """Interrupt here if that is due and safe. The frame has just begun, or has jumped back."""
        wanted = self.due
        if wanted is None or not _is_users(frame):
            return
        callers = {each.f_code for each in _stack(frame.f_back)}
        if (is_call and frame.f_code not in callers) or callers & _BOOKKEEPING:
            return
        code = frame.f_code
        text = f"the query was interrupted in {code.co_qualname} ({code.co_filename}:{frame.f_lineno}): {wanted.reason}"
        self._wanted = None
        self._running.interruption = QueryInterrupted(text, ends_work=wanted.ends_work)
        raise self._running.interruption


if sys.version_info >= (3, 12):
    _TOOL_IDS: Final = (4, 3)
    """The ids of `sys.monitoring` that are not reserved for debuggers, profilers and the like."""

    _MAX_FOLLOWED_FRAMES: Final = 4096
    """Frames from which those that have ended are forgotten."""

    _THREADS: Final[dict[int, "_Tracing"]] = {}
    _REGISTRATION: Final = threading.Lock()

    class _Tracing:
        """Monitors the user's functions that are on the stack of the thread that creates it."""

        def __init__(self, interrupter: Interrupter) -> None:
            self._interrupter = interrupter
            self._thread = threading.get_ident()
            self._tool: int | None = None
            self._watched: list[CodeType] = []
            self._offsets: dict[FrameType, int] = {}  # of each frame's last instruction
            self._targets: dict[FrameType, list[int]] = {}  # of its backward jumps, ascending
            _THREADS[self._thread] = self

        def start(self) -> None:
            self._tool = _tool_id()
            if self._tool is not None:
                events = sys.monitoring.events.INSTRUCTION | sys.monitoring.events.PY_START
                for code in {frame.f_code for frame in user_frames(sys._current_frames().get(self._thread))}:
                    sys.monitoring.set_local_events(self._tool, code, events)
                    if code not in self._watched:
                        self._watched.append(code)

        def on_event(self, frame: FrameType, offset: int | None) -> None:
            """The instruction at `offset` is next; None if the frame has just begun."""
            try:
                if offset is None or self._begins_round(frame, offset):
                    self._interrupter.maybe_raise(frame, is_call=offset is None)
            finally:
                if self._interrupter.due is None:
                    self._stop()

        def _begins_round(self, frame: FrameType, offset: int) -> bool:
            """Whether the frame has jumped back here twice, and not further back in between.

            Once proves nothing: the end of an `except` block jumps back too, perhaps into a `finally` block. And the
            jump itself is no place to raise, because Python 3.12 leaves it out of the enclosing `try`.
            """
            if len(self._offsets) > _MAX_FOLLOWED_FRAMES:
                running = set(_stack(frame))
                self._offsets = {each: at for each, at in self._offsets.items() if each in running}
                self._targets = {each: at for each, at in self._targets.items() if each in running}
            before, self._offsets[frame] = self._offsets.get(frame, -1), offset
            if offset > before:
                return False
            targets = self._targets.get(frame, [])
            self._targets[frame] = [*(each for each in targets if each < offset), offset]
            return offset in targets

        def _stop(self) -> None:
            self._offsets.clear()
            self._targets.clear()
            while self._watched and self._tool is not None:
                sys.monitoring.set_local_events(self._tool, self._watched.pop(), 0)

        def close(self) -> None:
            self._stop()
            del _THREADS[self._thread]

    def _tool_id() -> int | None:
        """Return the id that all nodes of the process share; None if other tools have taken all."""
        monitoring = sys.monitoring
        with _REGISTRATION:
            for tool in _TOOL_IDS:
                if monitoring.get_tool(tool) is None:
                    monitoring.use_tool_id(tool, "octopii")
                    monitoring.register_callback(tool, monitoring.events.INSTRUCTION, _on_instruction)
                    monitoring.register_callback(tool, monitoring.events.PY_START, _on_call)
                if monitoring.get_tool(tool) == "octopii":
                    return tool
        return None

    def _on_instruction(_code: CodeType, offset: int) -> None:
        if (tracing := _THREADS.get(threading.get_ident())) is not None:
            tracing.on_event(sys._getframe(1), offset)

    def _on_call(_code: CodeType, _offset: int) -> None:
        if (tracing := _THREADS.get(threading.get_ident())) is not None:
            tracing.on_event(sys._getframe(1), None)

else:
    _POINTER: Final = ctypes.c_void_p
    _TraceFunction: Final = ctypes.PYFUNCTYPE(ctypes.c_int, _POINTER, _POINTER, ctypes.c_int, _POINTER)
    _thread_state: Final = ctypes.PYFUNCTYPE(_POINTER)(("PyThreadState_Get", ctypes.pythonapi))
    _set_trace: Final = ctypes.PYFUNCTYPE(ctypes.c_int, _POINTER, _TraceFunction, _POINTER)(
        ("_PyEval_SetTrace", ctypes.pythonapi)
    )
    _BACKWARD_JUMPS: Final = frozenset(
        number for name, number in dis.opmap.items() if "JUMP_BACKWARD" in name and "NO_INTERRUPT" not in name
    )

    class _Tracing:
        """Traces the thread that creates it. A callback of `ctypes` cannot raise, so it only calls `sys.settrace`."""

        def __init__(self, interrupter: Interrupter) -> None:
            self._interrupter = interrupter
            self._thread, self._state = threading.get_ident(), _thread_state()
            self._before = sys.gettrace()  # a debugger's, for example
            self._callback = _TraceFunction(self._begin)
            self._trace = self._on_event  # one reference stays: `start` may drop the thread's own during a call

        def start(self) -> None:
            for frame in user_frames(sys._current_frames().get(self._thread)):
                frame.f_trace_opcodes = True  # `while True: pass` has no other event
            _set_trace(self._state, self._callback, None)

        def _begin(self, *_event: object) -> int:
            sys.settrace(self._trace)
            for frame in user_frames(sys._getframe(1)):
                frame.f_trace, frame.f_trace_opcodes = self._trace, True
            return 0

        def _on_event(self, frame: FrameType, event: str, _argument: object) -> Any:
            if self._interrupter.due is None:
                frame.f_trace, frame.f_trace_opcodes = None, False
                sys.settrace(self._before)
            elif event == "call" or (event == "opcode" and frame.f_code.co_code[frame.f_lasti] in _BACKWARD_JUMPS):
                self._interrupter.maybe_raise(frame, is_call=event == "call")
            return None

        def close(self) -> None:
            sys.settrace(self._before)
