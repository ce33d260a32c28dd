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
            expected = self._expected_bytes
            if self._computing.is_free(expected):
                self._computing.free -= expected
            else:
                if self._is_known_to_be_large():
                    room = room or get_room()
                    room.before_waiting()
                timeout = await self._computing.take(expected, timeout)
            if expected > self._expected_bytes:  # smaller results have arrived while this call has waited
                self._computing.give_back(expected - self._expected_bytes)
                expected = self._expected_bytes
            elif expected < self._expected_bytes // 2:  # much larger ones have, so it waits again
                self._computing.give_back(expected)
                continue
            try:
                if not self._is_repeatable and self._recent_bytes > SMALL_RESPONSE_BYTES:
                    room = room or get_room()
                    timeout = await room.wait_for(self._recent_bytes, timeout)
                response = await compute(timeout)
                assert isinstance(response.body, bytes)
                if not 0 < (size := len(response.body)) <= self._recent_bytes <= SMALL_RESPONSE_BYTES:
                    self._note(size)
            except Problem as problem:
                if problem.outcome == "rejected":
                    self._note(0)
                raise
            finally:
                self._computing.give_back(expected)
            if size <= SMALL_RESPONSE_BYTES and (room is None or not room.size):
                return response
            room = room or get_room()
            if room.size or not self._is_repeatable or room.is_free(size):
                room.resize(size)  # this may exceed the limit, and others then wait longer
                return response
            del response
            timeout = await room.wait_for(size, timeout)

    def _is_known_to_be_large(self) -> bool:
        return max(self._recent_bytes, self._min_expected_bytes) > SMALL_RESPONSE_BYTES

    def _note(self, size: int) -> None:
        """Take the size of a result into account."""
        self._recent_bytes = max(size, self._recent_bytes * 7 // 8)
        self._expected_bytes = min(max(self._recent_bytes, self._min_expected_bytes), MAX_COMPUTING_BYTES)
