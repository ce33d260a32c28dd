"""Lets calls wait for a slot, so that any number of clients needs a limited amount of memory.

A call with a large body first waits for room, and only then is the body read. With its body, it waits for a slot. It
keeps both until its response has been sent. So clients that are slow to send hold up no small call. Large responses
have room of their own; `results.py` says when they take it.
"""

import asyncio
import time
from collections import OrderedDict
from collections.abc import Callable
from functools import partial
from itertools import islice
from weakref import WeakValueDictionary

from octopii.base.units import timeout_class
from octopii.http.messages import Request
from octopii.http.problems import Problem

MAX_CALLS = 256
"""Maximum number of calls in progress. Their results are in memory."""

MAX_METHOD_CALLS = 192
"""The same for one method's calls with similar timeouts, so that an overloaded method leaves slots for the rest."""

KEPT_SECONDS = 1.0
"""When the node refuses a call for its wait, those that have waited for longer behind it are refused too."""

MAX_BODY_BYTES = 2 << 20
"""Maximum size of a request's body: room for a command of `max_command_bytes`, whose JSON may be longer."""

MAX_BODIES_BYTES = 32 << 20
"""Maximum size of all large bodies in memory: half the default of `max_pending_bytes`, so that the node takes them."""

SMALL_BODY_BYTES = 16 << 10
"""Size up to which a body is read without waiting for room."""

MAX_RESPONSES_BYTES = 64 << 20
"""Maximum size of all large responses that clients have not read yet: an eighth of what the Helm chart requests."""

SMALL_RESPONSE_BYTES = 64 << 10
"""Size up to which a response is sent without waiting for room. A connection has one of these at a time."""


class Quota:
    """A semaphore whose users take different amounts, in the order of their arrival."""

    def __init__(self, amount: int) -> None:
        self.capacity = amount
        self.free = amount
        """Negative while somebody has more than was free."""
        self.waiting: OrderedDict[asyncio.Future[bool], tuple[int, float]] = OrderedDict()
        """What each wants, and since when. The result of the future is whether it was granted."""

    def is_free(self, amount: int) -> bool:
        """Whether `take` would not wait."""
        return amount <= self.free and not self.waiting

    async def take(self, amount: int, timeout: float) -> float:
        """Wait for an amount, and return what is left of the timeout; raises `Problem`."""
        if self.is_free(amount):
            self.free -= amount
            return timeout
        loop, began = asyncio.get_running_loop(), time.monotonic()
        granted: asyncio.Future[bool] = loop.create_future()
        self.waiting[granted] = amount, began
        timer = loop.call_later(timeout, self._refuse, granted)
        try:
            await granted
        except asyncio.CancelledError:
            self._refuse(granted)
            if not granted.cancelled() and granted.result():
                self.give_back(amount)
            raise
        finally:
            timer.cancel()
        waited = time.monotonic() - began
        if not granted.result():
            raise Problem(503, f"the call has waited {waited:.0f} s behind others; try again, or on another node")
        return max(1.0, timeout - int(waited))  # whole seconds, because only calls with equal timeouts share a batch

    def give_back(self, amount: int = 1) -> None:
        """Free an amount, and pass it on to those who wait."""
        self.free += amount
        while self.waiting:
            granted, (wanted, _) = next(iter(self.waiting.items()))
            if not granted.cancelled():
                if wanted > self.free:
                    return
                self.free -= wanted
                granted.set_result(True)
            del self.waiting[granted]

    def refuse_oldest(self, before: float, count: int) -> None:
        """Refuse up to `count` of those who began to wait before a time."""
        for granted, (_, since) in list(islice(self.waiting.items(), count)):
            if since < before:
                self._refuse(granted)

    def _refuse(self, granted: "asyncio.Future[bool]") -> None:
        self.waiting.pop(granted, None)
        if not granted.done():
            granted.set_result(False)
        self.give_back(0)  # the next one may want less


class Room:
    """The room that one response holds. `before_waiting` gives up what others need in the meantime."""

    def __init__(self, quota: Quota, before_waiting: Callable[[], None] = lambda: None) -> None:
        self._quota = quota
        self.before_waiting = before_waiting
        self.size = 0

    def is_free(self, size: int) -> bool:
        """Whether a response of this size need not wait."""
        return self._quota.is_free(min(size, self._quota.capacity))

    async def wait_for(self, size: int, timeout: float) -> float:
        """Wait for room, or for all of it if that is less, and return what is left of the timeout; raises `Problem`."""
        assert not self.size
        if not self.is_free(size):
            self.before_waiting()
        size = min(size, self._quota.capacity)
        timeout = await self._quota.take(size, timeout)
        self.size = size
        return timeout

    def resize(self, size: int = 0) -> None:
        """Hold this much from now on, whether it is free or not."""
        held, self.size = self.size, size
        if held != size:
            self._quota.give_back(held - size)


class Admission:
    """The slots and the room of one application."""

    def __init__(self) -> None:
        self._slots = Quota(MAX_CALLS)
        self._method_slots = WeakValueDictionary[tuple[str, int], Quota]()
        """The slots by method and class of timeout. A quota lasts while a call holds it or waits for it."""
        self._room = Quota(MAX_BODIES_BYTES)
        self._responses = Quota(MAX_RESPONSES_BYTES)

    @property
    def is_crowded(self) -> bool:
        """Whether calls wait for a slot."""
        return any(slots.waiting for slots in (self._slots, *self._method_slots.values()))

    @property
    def is_short_of_room(self) -> bool:
        """Whether responses wait for room."""
        return bool(self._responses.waiting)

    def room_for_response(self, request: Request) -> Room:
        """Return empty room, which is given back at the end of the request.

        A call that has to wait for room gives up its slot for good, so that large responses hold up no small call.
        """

        def give_up_slot() -> None:
            for slots in (self._slots, *self._method_slots.values()):
                if slots.give_back in request.on_end:
                    request.on_end.remove(slots.give_back)
                    slots.give_back()

        room = Room(self._responses, give_up_slot)
        request.on_end.append(room.resize)
        return room

    def refuse_oldest(self, before: float, count: int) -> None:
        """Refuse up to `count` calls that wait for a slot, and as many that wait for room, since before a time."""
        for quota in (self._slots, self._room, self._responses, *self._method_slots.values()):
            quota.refuse_oldest(before, count)

    def shed(self, method: str, timeout: float) -> None:
        """The node has refused such a call. Shorten the queue behind it, which would outlast the overload."""
        self._slots_for(method, timeout).refuse_oldest(time.monotonic() - KEPT_SECONDS, MAX_METHOD_CALLS)

    def _slots_for(self, method: str, timeout: float) -> Quota:
        return self._method_slots.setdefault((method, timeout_class(timeout)), Quota(MAX_METHOD_CALLS))

    async def admit(self, request: Request, timeout: float, method: str = "") -> tuple[bytes, float]:
        """Wait for the body and for a slot. Return the body and what is left of the timeout; raises `Problem`."""
        body = request.body
        slots = self._slots
        method_slots = self._slots_for(method, timeout) if method else None
        if body is None:
            body, timeout = await self._read_body(request, timeout)
        if method_slots is not None:
            timeout = await method_slots.take(1, timeout)
            request.on_end.append(method_slots.give_back)
        if slots.free:  # then nobody waits
            slots.free -= 1
        else:
            timeout = await slots.take(1, timeout)
        request.on_end.append(slots.give_back)
        return body, timeout

    async def _read_body(self, request: Request, timeout: float) -> tuple[bytes, float]:
        length = request.headers.get("content-length", "")
        if not length.isdecimal() and (body := await request.read_body(SMALL_BODY_BYTES)) is not None:
            return body, timeout
        size = int(length) if length.isdecimal() else MAX_BODY_BYTES
        room = size if SMALL_BODY_BYTES < size <= MAX_BODY_BYTES else 0
        if room:
            timeout = await self._room.take(room, timeout)
        kept = 0
        try:
            if size > MAX_BODY_BYTES or (body := await request.read_body(MAX_BODY_BYTES)) is None:
                raise Problem(413, f"the body has more than {MAX_BODY_BYTES} bytes")
            kept = min(room, len(body))  # a body in chunks has taken room for the largest one
        finally:
            self._room.give_back(room - kept)
        request.on_end.append(partial(self._room.give_back, kept))
        return body, timeout
