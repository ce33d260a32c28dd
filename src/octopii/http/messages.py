"""Requests and responses as the endpoints see them, whether `HttpServer` or another ASGI server carries them."""

from collections.abc import AsyncIterator, Awaitable, Callable, Mapping
from typing import Any, Final, Protocol, TypeAlias

import msgspec

Headers: TypeAlias = tuple[tuple[str, str], ...]

JSON_HEADERS: Final[Headers] = (("content-type", "application/json"), ("cache-control", "no-store"))

PART_BYTES = 64 << 10
"""Bytes of a body that are passed on at once. Whatever a transport or TLS is given, it copies and keeps."""


class Request(msgspec.Struct, eq=False):
    """A request whose head has arrived."""

    method: str
    path: str
    """Decoded, and without `root_path`. Bytes that are not UTF-8 are surrogates."""
    query: str
    """What follows the question mark, not decoded."""
    headers: dict[str, str]
    """By name in lower case. The values of a repeated header are joined by a newline, which no value contains."""
    version: str = "1.1"
    certificate: Mapping[str, Any] | None = None
    """The client's certificate, if `HttpServer` has verified one."""
    principal: str = ""
    """Whom idempotency keys belong to. Clients without a certificate share the node's principal."""
    role: str = ""
    """The role that the certificate needed for this request, and must keep until the response has been sent."""
    root_path: str = ""
    """Where the application is mounted."""
    name: str = ""
    """The rest of the path after a route's prefix: a key, or the name of a method."""
    body: bytes | None = None
    """None until all of it has arrived."""
    on_end: list[Callable[[], None]] = []
    """What to call when the response has been sent, or cannot be."""

    async def read_body(self, limit: int) -> bytes | None:
        """Wait for the body. Return None once it has more than `limit` bytes; raise `Problem` if it breaks off.

        A call with a higher limit continues.
        """
        raise NotImplementedError

    def notice_stop(self) -> Callable[[], bool]:
        """Return a function that tells whether the server waits for this response to end, which ours never does."""
        return lambda: False

    def end(self) -> None:
        """Give back what the request holds."""
        while self.on_end:
            self.on_end.pop()()


class Stream(Protocol):
    """A body that is sent in parts, for as long as the client stays."""

    def __aiter__(self) -> AsyncIterator[bytes]: ...

    async def aclose(self) -> None:
        """Free the stream's resources, also if no part was taken."""


class Response(msgspec.Struct, frozen=True):
    """A response. Whoever sends it adds the headers for its length and for the connection."""

    body: bytes | Stream
    headers: Headers
    """With names in lower case."""
    status: int = 200
    etag: str = ""
    """That header, if there is one. It differs between responses, while `headers` are encoded once for many."""


Endpoint: TypeAlias = Callable[[Request], Awaitable[Response]]


async def in_parts(body: bytes) -> AsyncIterator[bytes]:
    """Yield a body in parts of `PART_BYTES`."""
    for start in range(0, len(body), PART_BYTES):
        yield body[start : start + PART_BYTES]


def json_response(value: object) -> Response:
    """Return a value as JSON that no cache keeps."""
    return Response(msgspec.json.encode(value), JSON_HEADERS)
