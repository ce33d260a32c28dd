"""Lets calls wait for their turn, so that any number of clients needs a limited amount of memory.

A call with a large body first waits for room, and only then is the body read. With its body, it waits for a turn. It
keeps both until its response has been sent. So clients that are slow to send hold up no small call.
"""

import asyncio
import math
import time
from collections import OrderedDict
from functools import partial

from octopii.http.messages import Request
from octopii.http.problems import Problem

MAX_CALLS = 256
"""Maximum number of calls in progress. Their results are in memory."""

MAX_BODY_BYTES = 2 << 20
"""Maximum size of a request's body: room for a command of `max_command_bytes`, whose JSON may be longer."""

MAX_BODIES_BYTES = 32 << 20
"""Maximum size of all large bodies in memory: half the default of `max_pending_bytes`, so that the node takes them."""

SMALL_BODY_BYTES = 16 << 10
"""Size up to which a body is read without waiting for room."""


class Quota:
    """A semaphore whose users take different amounts, in the order of their arrival."""

    def __init__(self, amount: int) -> None:
        self.free = amount
        self.waiting: OrderedDict[asyncio.Future[None], int] = OrderedDict()

    async def take(self, amount: int, seconds: float) -> None:
        """Wait for an amount; raises `TimeoutError`."""
        granted = asyncio.get_running_loop().create_future()
        self.waiting[granted] = amount
        self.give_back(0)
        try:
            async with asyncio.timeout(seconds):
                await granted
        except BaseException:
            self.waiting.pop(granted, None)
            self.give_back(amount if granted.done() and not granted.cancelled() else 0)
            raise

    def give_back(self, amount: int = 1) -> None:
        """Free an amount, and pass it on to those who wait."""
        self.free += amount
        while self.waiting:
            granted, wanted = next(iter(self.waiting.items()))
            if not granted.cancelled():
                if wanted > self.free:
                    return
                self.free -= wanted
                granted.set_result(None)
            del self.waiting[granted]


class Admission:
    """The turns and the room of one application."""

    def __init__(self) -> None:
        self._turns = Quota(MAX_CALLS)
        self._room = Quota(MAX_BODIES_BYTES)

    @property
    def is_crowded(self) -> bool:
        """Whether calls wait for a turn."""
        return bool(self._turns.waiting)

    async def admit(self, request: Request, timeout: float) -> tuple[bytes, float]:
        """Wait for the body and for a turn. Return the body and what is left of the timeout; raises `Problem`."""
        body, turns = request.body, self._turns
        if body is None:
            body, timeout = await self._read_body(request, timeout)
        if turns.free:  # then nobody waits
            turns.free -= 1
        else:
            timeout = await _wait_for(turns, 1, timeout)
        request.on_end.append(turns.give_back)
        return body, timeout

    async def _read_body(self, request: Request, timeout: float) -> tuple[bytes, float]:
        length = request.headers.get("content-length", "")
        size = int(length) if length.isdecimal() else MAX_BODY_BYTES
        if SMALL_BODY_BYTES < size <= MAX_BODY_BYTES:
            timeout = await _wait_for(self._room, size, timeout)
            request.on_end.append(partial(self._room.give_back, size))
        if size > MAX_BODY_BYTES or (body := await request.read_body(MAX_BODY_BYTES)) is None:
            raise Problem(413, f"the body has more than {MAX_BODY_BYTES} bytes")
        return body, timeout


async def _wait_for(quota: Quota, amount: int, timeout: float) -> float:
    """Take an amount, and return what is left of the timeout; raises `Problem`."""
    began = time.monotonic()
    try:
        await quota.take(amount, timeout)
    except TimeoutError:
        text = f"the call has waited {timeout:g} s behind others over HTTP; try again, or on another node"
        raise Problem(503, text) from None
    # Whole seconds, because only calls with equal timeouts share a batch.
    return max(1.0, timeout - math.floor(time.monotonic() - began))
