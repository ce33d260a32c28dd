"""Keeps the results of calls within a limited amount of memory, although their size is not known in advance.

Two things are limited. While the node computes results, each `ResultSource` runs only as many calls as their expected
sizes allow; that does not depend on the speed of any client. While a large response is sent, it holds room of the
`Admission`. A read that finds no room drops its result, waits, and reads again. A command cannot be repeated, so it
waits beforehand, for as much room as the recent results of its method needed.

Small responses never wait for room. One that is larger than all the room is sent alone.
"""

from collections.abc import Awaitable, Callable

from octopii.http.admission import SMALL_RESPONSE_BYTES, Quota, Room
from octopii.http.messages import Response
from octopii.http.problems import Problem

# A result is expected to be as large as the recent ones of its method, so suddenly larger ones can exceed the limits.
MAX_COMPUTING_BYTES = 32 << 20
"""Maximum expected size of the results that one source computes at the same time."""

PAGE_BYTES = 4 << 20
"""The size of a page of keys in the store. It is also expected of a source that has not had a result yet."""

Compute = Callable[[float], Awaitable[Response]]
"""Makes a call with a timeout, and returns its response, whose body is bytes. Raises whatever the call raises."""


class ResultSource:
    """One kind of call, such as a method, or reads of prefixes."""

    def __init__(self, *, is_repeatable: bool = True, min_expected_bytes: int = 0) -> None:
        self._is_repeatable = is_repeatable
        self._min_expected_bytes = min_expected_bytes
        self._expected_bytes = max(PAGE_BYTES, min_expected_bytes)
        self._recent_bytes = 0
        """The size of the largest recent result. While it is large, each smaller one takes an eighth off it."""
        self._computing = Quota(MAX_COMPUTING_BYTES)

    async def respond(self, compute: Compute, get_room: Callable[[], Room], timeout: float) -> Response:
        """Return a response, for which room has been taken if it is large. Raises `Problem` after the timeout.

        `get_room` is called at most once, and not for the usual small response.
        """
        room = None
        while True:
            # First reserve the expected size of the result, for the time in which it is computed.
            reserved = self._expected_bytes
            if self._computing.is_free(reserved):
                self._computing.free -= reserved
            else:
                # Large reads that wait for each other could keep all slots, and hold up every write. So a call gives
                # up its slot before it waits here, if the results of its source are known to be large.
                if self._is_known_to_be_large():
                    if room is None:
                        room = get_room()
                    room.before_waiting()
                timeout = await self._computing.take(reserved, timeout)

            # Results that have arrived during the wait may have changed the expected size. Before the first result it
            # is a whole page, so without a correction, a first burst of calls would run eight at a time until its end.
            if reserved > self._expected_bytes:
                self._computing.give_back(reserved - self._expected_bytes)
                reserved = self._expected_bytes
            elif reserved < self._expected_bytes // 2:  # far too little, so the call waits again for the new size
                self._computing.give_back(reserved)
                continue

            try:
                # A command cannot drop its result and run again. If its wait for room is to end with 503, that has to
                # happen before the command is applied.
                if not self._is_repeatable and self._recent_bytes > SMALL_RESPONSE_BYTES:
                    if room is None:
                        room = get_room()
                    timeout = await room.wait_for(self._recent_bytes, timeout)
                response = await compute(timeout)
                assert isinstance(response.body, bytes)
                size = len(response.body)
                # The usual result is small, and no larger than the recent ones, so it is spared the accounting. An
                # empty result is always noted, because it may be the first, which ends the expectation of a page.
                if not 0 < size <= self._recent_bytes <= SMALL_RESPONSE_BYTES:
                    self._note(size)
            except Problem as problem:
                # A rejection counts as a small result. Otherwise a method that is always rejected would never run more
                # than eight calls at a time.
                if problem.outcome == "rejected":
                    self._note(0)
                raise
            finally:
                self._computing.give_back(reserved)

            # A small response needs no room. But if the call holds room already, that is resized below.
            if size <= SMALL_RESPONSE_BYTES and (room is None or not room.size):
                return response
            if room is None:
                room = get_room()
            # A call that has waited for room does not wait again, and a command has to deliver its result. So both
            # take what they need even if that exceeds the limit, and other calls then wait longer.
            if room.size or not self._is_repeatable or room.is_free(size):
                room.resize(size)
                return response
            del response  # the result must not stay in memory during the wait; the next round reads it again
            timeout = await room.wait_for(size, timeout)

    def _is_known_to_be_large(self) -> bool:
        return max(self._recent_bytes, self._min_expected_bytes) > SMALL_RESPONSE_BYTES

    def _note(self, size: int) -> None:
        """Take the size of a result into account."""
        self._recent_bytes = max(size, self._recent_bytes * 7 // 8)
        self._expected_bytes = min(max(self._recent_bytes, self._min_expected_bytes), MAX_COMPUTING_BYTES)
