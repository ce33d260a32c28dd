"""Carries requests and responses between an ASGI server and the routes, for an application that is mounted."""

import asyncio
import contextlib
from collections.abc import Callable
from urllib.parse import unquote

import msgspec
from starlette import datastructures, requests, responses, routing
from starlette.applications import Starlette
from starlette.types import Message, Receive, Scope, Send

from octopii.http.messages import PART_BYTES, Request, in_parts
from octopii.http.problems import Problem
from octopii.http.routes import Router
from octopii.http.stop_signals import notice_stop

READER_SECONDS = 20.0
"""Seconds that a client may take to read a part of a response. uvicorn has no such limit, and the room is shared."""


class AsgiRequest(Request, kw_only=True):
    """A request whose body comes from an ASGI server."""

    receive: Receive
    received: bytearray = msgspec.field(default_factory=bytearray)
    has_more: bool = True

    async def read_body(self, limit: int) -> bytes | None:
        """See `Request`."""
        while self.has_more and len(self.received) <= limit:
            message = await self.receive()
            if message["type"] == "http.disconnect":
                raise Problem(408, "the connection ended before the whole body had arrived")
            self.received += message.get("body", b"")
            self.has_more = message.get("more_body", False)
        if len(self.received) > limit:
            return None
        self.body, self.received = bytes(self.received), bytearray()
        return self.body

    def notice_stop(self) -> Callable[[], bool]:
        """See `Request`."""
        return notice_stop()


def asgi_application(router: Router) -> Starlette:
    """Return an application with the router's routes. The router also answers what matches none of them."""
    serve = _AsgiEndpoint(router)

    async def on_mismatch(_request: requests.Request, _error: Exception) -> "_AsgiEndpoint":
        return serve

    routes = [routing.Route(route.path, serve, methods=list(route.methods)) for route in router.routes]
    return Starlette(routes=routes, exception_handlers=dict.fromkeys((404, 405), on_mismatch))


class AnyPathMount(routing.Mount):
    """A mount that also takes paths with line breaks, which keys may have. Starlette's pattern stops at them."""

    def matches(self, scope: Scope) -> tuple[routing.Match, Scope]:
        """Match a copy of the path. The result has only the mount's own part, so the application gets the original."""
        if "\n" in scope.get("path", ""):
            scope = {**scope, "path": scope["path"].replace("\n", "\0")}
        return super().matches(scope)


class _AsgiEndpoint(responses.Response):
    """The response to any request, which it computes when it is sent."""

    def __init__(self, router: Router) -> None:
        super().__init__()
        self._router = router

    async def __call__(self, scope: Scope, receive: Receive, send: Send) -> None:
        request = _request_from_scope(scope, receive)
        async with contextlib.AsyncExitStack() as at_end:
            at_end.callback(request.end)
            try:
                response = await self._router.find(request)(request)
            except Problem as problem:
                response = problem.response()
            body, status, headers = response.body, response.status, dict(response.headers)
            if response.etag:
                headers["etag"] = response.etag
            if not isinstance(body, bytes):
                at_end.push_async_callback(body.aclose)
                await _send_parts(responses.StreamingResponse(body, status, headers), scope, receive, send)
            elif len(body) > PART_BYTES:
                headers["content-length"] = str(len(body))
                await _send_parts(responses.StreamingResponse(in_parts(body), status, headers), scope, receive, send)
            else:
                await responses.Response(body, status, headers)(scope, receive, send)


async def _send_parts(response: responses.StreamingResponse, scope: Scope, receive: Receive, send: Send) -> None:
    """Give up on a client that reads nothing. The server closes the connection of a response that is incomplete."""

    async def send_in_time(message: Message) -> None:
        patience.reschedule(asyncio.get_running_loop().time() + READER_SECONDS)
        await send(message)
        if not patience.expired():
            patience.reschedule(None)

    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(None) as patience:
            await response(scope, receive, send_in_time)


def _request_from_scope(scope: Scope, receive: Receive) -> AsgiRequest:
    given = datastructures.Headers(scope=scope)
    headers = {name: "\n".join(given.getlist(name)) for name in given}
    path, root_path = scope["path"], scope.get("root_path", "").rstrip("/")
    if "\N{REPLACEMENT CHARACTER}" in path:  # the server has put it for bytes that are not UTF-8, or it was sent
        sent = unquote((scope.get("raw_path") or b"").decode("latin-1"), errors="surrogateescape")
        path += "".join(each for each in sent if "\udc80" <= each <= "\udcff")  # so that the router refuses them
    path = path.removeprefix(root_path) if path.startswith(f"{root_path}/") else path
    query = scope["query_string"].decode("latin-1")
    has_body = headers.get("content-length", "0") != "0" or scope["method"] in ("POST", "PUT", "DELETE")
    body = None if has_body else b""
    return AsgiRequest(scope["method"], path, query, headers, root_path=root_path, body=body, receive=receive)
