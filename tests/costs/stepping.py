"""Runs several programs in this thread, one callback at a time, and counts what each one costs.

A node has an event loop, an apply thread and a sync thread, and which of them runs first differs from run to run. Here
a `Scheduler` runs all of them in a fixed order, with a clock that moves only when `advance` is called. Connections are
in memory; files are real. So the same commands make the same calls every time, and a test can compare exact numbers.

Only `octopii.node.workers` and the clocks have to be replaced for this; the code of the node runs unchanged.
"""

import asyncio
import contextvars
import heapq
import sys
import threading
import time
import tracemalloc
from collections import Counter, defaultdict, deque
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager
from functools import partial
from types import CodeType, FrameType, SimpleNamespace
from typing import Any, TypeVar, cast
from unittest import mock

import octopii.client.driver
import octopii.node.driver
import octopii.node.server
import octopii.node.workers
from octopii.walrus import SyncTicket

T = TypeVar("T")

SYSTEM_MODULES = frozenset({"posix", "fcntl"})
"""Modules whose functions are system calls."""

NO_SYSTEM_CALLS = frozenset({"fspath", "strerror", "getpid"})
"""Functions of these modules that are none, or that the C library answers."""


class Process:
    """One program: what its event loops and threads have cost.

    While processes with a smaller `rank` have anything to do, this one waits. That fixes the order of events.
    """

    def __init__(self, rank: int = 0) -> None:
        self.rank = rank
        self.calls: Counter[CodeType] = Counter()
        """Calls of Python functions, also each time a coroutine or generator continues."""
        self.system_calls: Counter[str] = Counter()
        """Calls of the operating system for files and sockets, by name."""
        self.wakeups = 0
        """How often a thread or an event loop was woken by another thread."""
        self.sent_bytes = 0
        self.allocated_bytes = 0
        """Sum over all callbacks of the new memory that each needs at its peak, while `tracemalloc` runs."""
        self.is_measured = False
        """Whether calls and memory are counted, which makes the program several times slower."""
        self._events: defaultdict[CodeType, list[str]] | None = None

    def reset(self) -> None:
        """Count from zero."""
        self.calls.clear()
        self.system_calls.clear()
        self.wakeups = self.sent_bytes = self.allocated_bytes = 0

    def run(self, function: Callable[..., T], *arguments: Any) -> T:
        """Call a function and count what it costs."""
        if self._events is not None:
            sys.settrace(self._trace)
            try:
                return function(*arguments)
            finally:
                sys.settrace(None)
        if not self.is_measured:
            return function(*arguments)
        tracemalloc.reset_peak()
        before, _ = tracemalloc.get_traced_memory()
        sys.setprofile(self._count)
        try:
            return function(*arguments)
        finally:
            sys.setprofile(None)
            self.allocated_bytes += tracemalloc.get_traced_memory()[1] - before

    def count_bytecodes(self, run: Callable[[], object], repeats: int) -> Counter[CodeType]:
        """Return how many instructions each function of this program executes while `run` is repeated."""
        self._events = events = defaultdict(list)
        for _ in range(repeats):
            run()
        self._events = None
        return Counter({code: names.count("opcode") for code, names in events.items()})

    def _trace(self, frame: FrameType, _event: str, _argument: Any) -> Any:
        if frame.f_code.co_filename == __file__:
            return None
        frame.f_trace_lines = False
        frame.f_trace_opcodes = True
        note = self._events[frame.f_code].append
        return lambda _frame, event, _argument: note(event)

    def _count(self, frame: FrameType, event: str, argument: Any) -> None:
        if event == "call":
            if frame.f_code.co_filename != __file__:
                self.calls[frame.f_code] += 1
        elif event == "c_call" and argument.__module__ in SYSTEM_MODULES and argument.__name__ not in NO_SYSTEM_CALLS:
            self.system_calls[argument.__name__] += 1


class Handle:
    """A callback that is due now or later, as `call_soon` and `call_at` return it."""

    def __init__(
        self, loop: "SteppedLoop", callback: Callable[..., object], arguments: tuple[Any, ...], context: Any
    ) -> None:
        self.loop = loop
        self._callback: Callable[..., object] | None = callback
        self._arguments = arguments
        self._context = context or contextvars.copy_context()

    def cancel(self) -> None:
        """Forget the callback."""
        self._callback = None

    def run(self) -> None:
        """Call back, with the event loop that this belongs to as the running one."""
        if self._callback is not None:
            asyncio._set_running_loop(cast(Any, self.loop))
            try:
                self.loop.process.run(self._context.run, self._callback, *self._arguments)
            finally:
                asyncio._set_running_loop(None)


class Scheduler:
    """Runs what is due, in the order in which it became due."""

    def __init__(self) -> None:
        self.now = 1000.0
        self._ready: list[tuple[int, int, Handle]] = []
        self.unsent: list[SteppedTransport] = []
        self.listeners: dict[int, SteppedListener] = {}
        self._timers: list[tuple[float, int, Handle]] = []
        self._count = 0

    def soon(self, handle: Handle) -> None:
        """Run a callback at the present time."""
        self._count += 1
        heapq.heappush(self._ready, (handle.loop.process.rank, self._count, handle))

    def at(self, when: float, handle: Handle) -> None:
        """Run a callback at a time."""
        self._count += 1
        heapq.heappush(self._timers, (when, self._count, handle))

    def run_ready(self) -> None:
        """Run until nothing is left to do at the present time."""
        while self._ready:
            heapq.heappop(self._ready)[2].run()
            unsent, self.unsent = self.unsent, []
            for transport in unsent:
                transport.flush()

    def advance(self, seconds: float) -> None:
        """Let time pass, and run what becomes due."""
        end = self.now + seconds
        self.run_ready()
        while self._timers and self._timers[0][0] <= end:
            self.now, _, handle = heapq.heappop(self._timers)
            self.soon(handle)
            self.run_ready()
        self.now = end

    def finish(self, tasks: Iterable["asyncio.Future[T]"], *, seconds: float = 60.0) -> list[T]:
        """Let time pass until all tasks are done; returns their results."""
        tasks, end = list(tasks), self.now + seconds
        self.run_ready()
        while not all(task.done() for task in tasks):
            assert self._timers, "a task waits for something that no other does"
            assert self.now < end, "a task takes too long"
            self.advance(self._timers[0][0] - self.now)
        return [task.result() for task in tasks]

    @contextmanager
    def installed(self) -> Iterator[None]:
        """Have nodes and clients use these threads and this clock."""

        def clock() -> float:
            return self.now

        async def listen(_host: str, port: int, *, queue: int) -> list[SteppedListener]:
            self.listeners[port] = SteppedListener(port)
            return [self.listeners[port]]

        # With the real `perf_counter`, a busy host would make commands slow, and the node would log them.
        stepped = {"monotonic": clock, "perf_counter": clock, "time_ns": lambda: int(self.now * 1e9)}
        clocks = SimpleNamespace(**vars(time) | stepped)
        threads = SimpleNamespace(Thread=SteppedThread, Event=threading.Event)
        with (
            mock.patch.object(octopii.node.server, "open_listeners", listen),
            mock.patch.object(octopii.node.driver, "boot_time", clock),
            mock.patch("octopii.net.clock.boot_time", clock),
            mock.patch.object(octopii.node.driver, "time", clocks),
            mock.patch.object(octopii.client.driver, "boot_time", clock),
            mock.patch.object(octopii.node.driver, "KernelSync", SteppedSync),
            mock.patch.object(octopii.node.driver.DiskGauge, "start"),  # a real thread would allocate at any time
            mock.patch.object(octopii.node.workers, "threading", threads),
            mock.patch.object(octopii.node.workers, "Interrupter", SteppedInterrupter),
            mock.patch.object(octopii.node.workers, "queue", SimpleNamespace(SimpleQueue=SteppedQueue)),
        ):
            yield


# --- event loops ----------------------------------------------------------------------------------------------------


class SteppedLoop:
    """An event loop whose callbacks a `Scheduler` runs; it has what the node and asyncio's own classes use."""

    def __init__(self, scheduler: Scheduler, process: Process) -> None:
        self.scheduler = scheduler
        self.process = process

    def time(self) -> float:
        return self.scheduler.now

    def get_debug(self) -> bool:
        return False

    def is_closed(self) -> bool:
        return False

    def is_running(self) -> bool:
        return True

    def call_soon(self, callback: Callable[..., object], *arguments: Any, context: Any = None) -> Any:
        handle = Handle(self, callback, arguments, context)
        self.scheduler.soon(handle)
        return handle

    def call_soon_threadsafe(self, callback: Callable[..., object], *arguments: Any, context: Any = None) -> Any:
        self.process.wakeups += 1
        return self.call_soon(callback, *arguments, context=context)

    def call_later(self, delay: float, callback: Callable[..., object], *arguments: Any, context: Any = None) -> Any:
        return self.call_at(self.time() + delay, callback, *arguments, context=context)

    def call_at(self, when: float, callback: Callable[..., object], *arguments: Any, context: Any = None) -> Any:
        handle = Handle(self, callback, arguments, context)
        self.scheduler.at(when, handle)
        return handle

    def create_future(self: Any) -> "asyncio.Future[Any]":
        return asyncio.Future(loop=self)

    def create_task(self: Any, coroutine: Any, **options: Any) -> "asyncio.Task[Any]":
        return asyncio.Task(coroutine, loop=self, **options)

    def run_in_executor(self, executor: Any, function: Callable[..., Any], *arguments: Any) -> "asyncio.Future[Any]":
        future = self.create_future()
        future.set_result(function(*arguments))
        return future

    def call_exception_handler(self, context: dict[str, Any]) -> None:
        raise AssertionError(context) from context.get("exception")

    def add_reader(self, listener: Any, callback: Callable[..., object], *arguments: Any) -> None:
        """Call back for each new connection to a listener."""
        listener.on_connection = partial(self.call_soon, callback, *arguments)

    def remove_reader(self, listener: Any) -> None:
        self.scheduler.listeners.pop(listener.port, None)

    async def connect_accepted_socket(self, factory: Any, accepted: Any, **options: Any) -> Any:
        here, there = SteppedTransport(self, factory()), accepted.dialer
        here.other, there.other = there, here
        here.protocol.connection_made(here)
        there.loop.call_soon(there.protocol.connection_made, there)
        accepted.opened.set_result(None)
        return here, here.protocol

    async def create_connection(self, factory: Any, host: Any = None, port: Any = None, **options: Any) -> Any:
        if port not in self.scheduler.listeners:
            raise ConnectionRefusedError(f"nothing listens on port {port}")
        here = SteppedTransport(self, factory())
        await self.scheduler.listeners[port].connect(here, self.create_future())
        return here, here.protocol


class SteppedListener:
    """A listening socket in memory."""

    def __init__(self, port: int) -> None:
        self.port = port
        self.on_connection: Callable[[], object]
        self._waiting: deque[tuple[SteppedTransport, asyncio.Future[None]]] = deque()

    def getsockname(self) -> tuple[str, int]:
        return "127.0.0.1", self.port

    def accept(self) -> tuple[Any, tuple[str, int]]:
        """Return what `connect_accepted_socket` needs: the other end, and a future to complete."""
        if not self._waiting:
            raise BlockingIOError
        dialer, opened = self._waiting.popleft()
        accepted = SimpleNamespace(dialer=dialer, opened=opened, setblocking=bool, close=lambda: None)
        return accepted, ("127.0.0.1", 1)

    def connect(self, dialer: "SteppedTransport", opened: "asyncio.Future[None]") -> "asyncio.Future[None]":
        """Wait to be accepted."""
        self._waiting.append((dialer, opened))
        self.on_connection()
        return opened

    def close(self) -> None:
        """Do nothing: `remove_reader` has removed the port."""


class SteppedTransport:
    """One end of a connection in memory. All writes of one callback cost one system call, as with uvloop."""

    def __init__(self, loop: SteppedLoop, protocol: Any) -> None:
        self.loop = loop
        self.protocol = protocol
        self.other: SteppedTransport
        self._unsent: list[bytes] = []
        self._closing = False

    def write(self, data: bytes) -> None:
        self.writelines([data])

    def writelines(self, parts: Iterable[bytes]) -> None:
        if not self._unsent:
            self.loop.scheduler.unsent.append(self)
        self._unsent += map(bytes, parts)

    def flush(self) -> None:
        """Send what was written."""
        if not self._unsent:
            return
        data, self._unsent = b"".join(self._unsent), []
        sender, receiver = self.loop.process, self.other.loop.process
        sender.system_calls["send"] += 1
        sender.sent_bytes += len(data)
        receiver.system_calls["recv"] += 1
        self.other.loop.call_soon(self.other.protocol.data_received, data)

    def get_extra_info(self, name: str) -> Any:
        """Return the peer's address, or a socket that accepts any option."""
        known = {"peername": ("127.0.0.1", 1), "socket": SimpleNamespace(setsockopt=lambda *_option: None)}
        return known.get(name)

    def get_write_buffer_size(self) -> int:
        return 0

    def is_closing(self) -> bool:
        return self._closing

    def pause_reading(self) -> None:
        """Do nothing: the limits are never reached."""

    def resume_reading(self) -> None:
        """Do nothing: nothing was paused."""

    def close(self) -> None:
        self.flush()
        for end in (self, self.other):
            if not end._closing:
                end._closing = True
                end.loop.call_soon(end.protocol.connection_lost, None)

    abort = close


class SteppedSync:
    """Runs syncs as `KernelSync` does: with three system calls, and without waking a thread."""

    def __init__(self, loop: SteppedLoop) -> None:
        self._loop = loop

    def submit(self, ticket: SyncTicket, done: Callable[..., None]) -> bool:
        ticket.run()
        for name in ("eventfd_read", "io_getevents"):
            self._loop.process.system_calls[name] += 1
        self._loop.call_soon(done, ticket, None)
        return True

    def close(self) -> None:
        """Do nothing."""


# --- threads --------------------------------------------------------------------------------------------------------


class SteppedQueue:
    """A `SimpleQueue` whose reader runs when something was put in, until the queue is empty."""

    def __init__(self) -> None:
        self._items: deque[Any] = deque()
        self._reader: SteppedThread | None = None

    def put(self, item: Any) -> None:
        self._items.append(item)
        if self._reader is not None:
            self._reader.wake()

    def get(self) -> Any:
        """Return the next item, or None, which ends the reader's loop until it is woken."""
        self._reader = self._reader or SteppedThread.running
        return self._items.popleft() if self._items else None


class SteppedThread:
    """A thread that reads a queue until it gets None. It runs as callbacks of the event loop that started it."""

    running: "SteppedThread | None" = None
    ident = 0

    def __init__(self, *, target: Callable[[], None], name: str, daemon: bool) -> None:
        self._target = target
        self._loop = asyncio.get_running_loop()
        self._due = False

    def start(self) -> None:
        self._run()

    def wake(self) -> None:
        """Run the thread soon."""
        if not self._due:
            self._due = True
            self._loop.call_soon_threadsafe(self._run)

    def _run(self) -> None:
        self._due = False
        SteppedThread.running = self
        self._target()

    def join(self, _timeout: float | None = None) -> None:
        """Finish what was put into the queue."""
        self._run()

    def is_alive(self) -> bool:
        """It runs only within other calls."""
        return False


class SteppedInterrupter:
    """Does nothing. A real thread enters its interrupter once, but a stepped one each time it is woken."""

    def __init__(self, _running: object) -> None: ...
    def __enter__(self) -> None: ...
    def __exit__(self, *_error: object) -> None: ...
