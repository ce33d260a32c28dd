"""The keys of the built-in store for programs in other languages.

    GET    /v1/kv/<key>                                  {"key", "value", "revision"}; 404 if there is none
    GET    /v1/kv/<prefix>?prefix=true                   {"revision", "items", "next"}, up to `limit` from `start` on
    PUT    /v1/kv/<key>?if_revision=3&ttl=15             the body is the value; {"revision"}
    DELETE /v1/kv/<key>?if_revision=3                    {"deleted"}

A value that is no UTF-8 text is in `value_hex` instead of `value`. A write with the header `Idempotency-Key` is
applied once.
"""

from collections.abc import Callable
from typing import Annotated, Any

import msgspec

from octopii import OctopiiError, OctopiiNode
from octopii.client.api.kv import with_idempotency_key
from octopii.http.admission import Admission
from octopii.http.calls import CallOptions, QueryOptions, Role, read_idempotency_key
from octopii.http.messages import Request, Response, json_response
from octopii.http.origins import check_origin
from octopii.http.problems import Problem, problem_from_error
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

    async def key(self, request: Request) -> Response:
        """Serve `/v1/kv/`."""
        is_read = request.method in ("GET", "HEAD")
        check_origin(request.headers)
        self._check_access(request, "read" if is_read else "write")
        try:
            return json_response(await (self._read(request) if is_read else self._write(request)))
        except OctopiiError as error:  # first, because `TtlTooShort` is also a `ValueError`
            raise problem_from_error(error) from None
        except (TypeError, ValueError) as error:  # before anything was sent
            raise Problem(422, str(error)) from None

    async def _write(self, request: Request) -> dict[str, Any]:
        key = read_idempotency_key(request)
        kv = self._kv if key is None else with_idempotency_key(self._kv, key, principal=request.principal)
        if request.method == "DELETE":
            delete = url_options(DeleteOptions, request)
            _, timeout = await self._admit(request, delete.timeout)
            return {"deleted": await kv.delete(request.name, if_revision=delete.if_revision, timeout=timeout)}
        put = url_options(WriteOptions, request)
        value, timeout = await self._admit(request, put.timeout)
        revision = await kv.put(request.name, value, if_revision=put.if_revision, ttl=put.ttl, timeout=timeout)
        return {"revision": revision}

    async def _read(self, request: Request) -> dict[str, Any]:
        key, options = request.name, url_options(ReadOptions, request)
        _, timeout = await self._admit(request, options.timeout)
        if not options.prefix:
            item = await self._kv.get(key, consistency=options.consistency, timeout=timeout)
            if item is None:
                raise Problem(404, f"there is no key {key[:64]!r}")
            return key_fields(key, item.value, item.revision)
        page = await self._kv.get_prefix(
            key, start=options.start, limit=options.limit, consistency=options.consistency, timeout=timeout
        )
        items = [key_fields(name, item.value, item.revision) for name, item in page.items()]
        return {"revision": page.revision, "items": items, "next": page.next}


def key_fields(key: str, value: bytes | None, revision: int) -> dict[str, Any]:
    """Return a key as a JSON object, without a value if it was deleted."""
    fields: dict[str, Any] = {"key": key, "revision": revision}
    if value is not None:
        try:
            fields["value"] = value.decode()
        except UnicodeDecodeError:
            fields["value_hex"] = value.hex()
    return fields
