"""The keys of the built-in store for programs in other languages.

    GET    /v1/kv/<key>                                  {"key", "value", "revision"}; 404 if there is none
    GET    /v1/kv/<prefix>?prefix=true                   {"revision", "items", "next"}, up to `limit` from `start` on
    PUT    /v1/kv/<key>?if_revision=3&ttl=15             the body is the value; {"revision"}
    DELETE /v1/kv/<key>?if_revision=3                    {"deleted"}

A value that is no UTF-8 text is in `value_hex` instead of `value`. A write with the header `Idempotency-Key` is
applied once. `If-Match` and `If-None-Match: *` are other forms of `if_revision`, whose conflict has the status 412.
"""

from collections.abc import Callable
from functools import partial
from http import HTTPStatus
from typing import Annotated, Any

import msgspec

from octopii import Conflict, OctopiiError, OctopiiNode
from octopii.client.api.kv import read_first_page, with_idempotency_key
from octopii.http.admission import Admission, Quota
from octopii.http.calls import CallOptions, QueryOptions, Role, read_idempotency_key
from octopii.http.conditions import check_delete_body, is_not_modified, revision_in_headers
from octopii.http.messages import JSON_HEADERS, Request, Response, json_response
from octopii.http.origins import check_origin
from octopii.http.problems import Problem, problem_from_error
from octopii.http.results import PAGE_BYTES, ResultSource
from octopii.http.routes import url_options

Revision = Annotated[int, msgspec.Meta(ge=0, le=(1 << 63) - 1)]


class ReadOptions(QueryOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The parameters of a read."""

    prefix: bool = False
    start: str = ""
    limit: Annotated[int, msgspec.Meta(ge=1, le=10_000)] = 1000


class DeleteOptions(CallOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The parameters of a deletion."""

    if_revision: Revision | None = None


class WriteOptions(DeleteOptions, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The parameters of a put. `ttl` is in seconds."""

    ttl: Annotated[float, msgspec.Meta(gt=0)] | None = None


class KeyEndpoint:
    """Reads and changes keys for HTTP clients. `check_access(request, role)` raises `Problem`."""

    def __init__(self, node: OctopiiNode, check_access: Callable[[Request, Role], None], admission: Admission) -> None:
        self._kv = node.kv
        self._check_access = check_access
        self._admit = admission.admit
        self._room_for_response = admission.room_for_response
        # Stale reads have their own, because they must not wait behind reads that wait for a leader.
        self._readers = {is_stale: KeyReader(node) for is_stale in (False, True)}

    async def key(self, request: Request) -> Response:
        """Serve `/v1/kv/`."""
        is_read = request.method in ("GET", "HEAD")
        check_origin(request.headers)
        self._check_access(request, "read" if is_read else "write")
        try:
            return await (self._read(request) if is_read else self._write(request))
        except OctopiiError as error:  # first, because `TtlTooShort` is also a `ValueError`
            raise problem_from_error(error) from None
        except (TypeError, ValueError) as error:  # before anything was sent
            raise Problem(422, str(error)) from None

    async def _write(self, request: Request) -> Response:
        key, headers = read_idempotency_key(request), request.headers
        kv = self._kv if key is None else with_idempotency_key(self._kv, key, principal=request.principal)
        options = url_options(DeleteOptions if request.method == "DELETE" else WriteOptions, request)
        has_precondition = "if-match" in headers or "if-none-match" in headers
        expected = revision_in_headers(headers, options.if_revision) if has_precondition else options.if_revision
        body, timeout = await self._admit(request, options.timeout)
        try:
            if isinstance(options, WriteOptions):
                revision = await kv.put(request.name, body, if_revision=expected, ttl=options.ttl, timeout=timeout)
                return json_response({"revision": revision})
            check_delete_body(body)
            return json_response({"deleted": await kv.delete(request.name, if_revision=expected, timeout=timeout)})
        except Conflict as error:
            problem = problem_from_error(error)
            if has_precondition:
                problem.status = HTTPStatus.PRECONDITION_FAILED
            raise problem from None

    async def _read(self, request: Request) -> Response:
        options = url_options(ReadOptions, request)
        _, timeout = await self._admit(request, options.timeout)
        reader = self._readers[options.consistency == "stale"]
        source, read = (reader.prefixes, reader.read_prefix) if options.prefix else (reader.values, reader.read_value)
        return await source.respond(partial(read, request, options), partial(self._room_for_response, request), timeout)


class KeyReader:
    """Computes the responses to reads."""

    def __init__(self, node: OctopiiNode) -> None:
        self._kv = node.kv
        self.values = ResultSource()
        self.prefixes = ResultSource(min_expected_bytes=PAGE_BYTES)
        self._long_reads = Quota(1)
        """Nothing limits the size of a prefix with several pages, so these are read one at a time."""

    async def read_value(self, request: Request, options: ReadOptions, timeout: float) -> Response:
        """Return one key."""
        key = request.name
        item = await self._kv.get(key, consistency=options.consistency, timeout=timeout)
        if item is None:
            return Problem(404, f"there is no key {key[:64]!r}").response()
        etag = f'"{item.revision}"'
        if is_not_modified(request.headers, etag):
            return Response(b"", JSON_HEADERS, 304, etag)
        return Response(msgspec.json.encode(key_fields(key, item.value, item.revision)), JSON_HEADERS, 200, etag)

    async def read_prefix(self, request: Request, options: ReadOptions, timeout: float) -> Response:
        """Return up to `limit` keys, however many pages of the store they fill."""
        prefix, start, limit, consistency = request.name, options.start, options.limit, options.consistency
        found = await read_first_page(
            self._kv, prefix, start=start, limit=limit, consistency=consistency, timeout=timeout
        )
        if found.next and len(found) < limit:
            del found  # all keys have to be of one revision, and this page would be old after the wait
            timeout = await self._long_reads.take(1, timeout)
            try:
                found = await self._kv.get_prefix(
                    prefix, start=start, limit=limit, consistency=consistency, timeout=timeout
                )
            finally:
                self._long_reads.give_back()
        items = [key_fields(name, item.value, item.revision) for name, item in found.items()]
        return json_response({"revision": found.revision, "items": items, "next": found.next})


def key_fields(key: str, value: bytes | None, revision: int) -> dict[str, Any]:
    """Return a key as a JSON object, without a value if it was deleted."""
    fields: dict[str, Any] = {"key": key, "revision": revision}
    if value is not None:
        try:
            fields["value"] = value.decode()
        except UnicodeDecodeError:
            fields["value_hex"] = value.hex()
    return fields
