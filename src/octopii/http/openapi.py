"""`/v1/openapi.json` describes the calls of the state machine, keys, watches and the status page's views (OpenAPI 3.1).

The schemas of calls come from the annotations of the methods.
"""

import functools
import inspect
from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Final
from urllib.parse import quote

import msgspec

from octopii.http.calls import JsonMethod, Role
from octopii.http.job_reader import JobReport
from octopii.http.keys import DeleteOptions, ReadOptions, WriteOptions
from octopii.http.messages import Request, Response, json_response
from octopii.http.view_messages import JobId
from octopii.http.views import VIEWS
from octopii.http.watches import WatchOptions
from octopii.typed.json.json_types import json_schemas
from octopii.typed.method import MAX_IDEMPOTENCY_KEY_CHARACTERS


def openapi_endpoint(
    methods: Mapping[str, JsonMethod], check_access: Callable[[Request, Role], None]
) -> Callable[[Request], Awaitable[Response]]:
    """Return the function that serves the document. `check_access(request, role)` raises `Problem`."""

    async def serve(request: Request) -> Response:
        check_access(request, "read")
        return json_response(openapi_document(methods, server=request.root_path or "/"))

    return serve


_PROBLEM = {
    "type": "object",
    "required": ["title", "status", "detail", "outcome"],
    "properties": {
        "title": {"type": "string"},
        "status": {"type": "integer"},
        "detail": {"type": "string", "description": "What happened, and what to do."},
        "outcome": {
            "enum": ["not_applied", "rejected", "outcome_unknown"],
            "description": "not_applied: it is safe to repeat the call. rejected: the state machine returned an error. "
            "outcome_unknown: the call may have been applied, so repeat it only with the same Idempotency-Key.",
        },
        "retryable": {"type": "boolean", "description": "Whether the same request is safe, and may succeed later."},
        "error": {"type": "string", "description": "The name of the exception in Python."},
        "reason": {"type": "string", "description": "For some errors, a subclass of it, such as ClusterPaused."},
    },
}


_IDEMPOTENCY_KEY = {
    "name": "Idempotency-Key",
    "in": "header",
    "schema": {"type": "string", "minLength": 1, "maxLength": MAX_IDEMPOTENCY_KEY_CHARACTERS},
    "description": "Calls with the same key are applied once, and all get the first result. The same key with other "
    "arguments gets 422.",
}


def openapi_document(methods: Mapping[str, JsonMethod], *, server: str) -> dict[str, Any]:
    """Describe methods and keys as an OpenAPI 3.1 document. `server` is the URL below which the paths are."""
    chosen = list(methods.values())
    schemas, components = json_schemas([(one.arguments, one.result) for one in chosen], prefix="#/components/schemas/")
    described = iter(schemas)
    paths = {}
    for one in chosen:
        kind = "query" if one.method.is_query else "call"
        operation = _operation(one, arguments=next(described), result=next(described))
        paths[f"/v1/{kind}/{quote(one.method.prefix, safe=':')}{quote(one.method.name, safe='')}"] = {"post": operation}
    view_paths, view_components = _describe_views()
    owners = {one.method.owner.__name__ for one in chosen if one.method.owner is not None}
    document = {
        "openapi": "3.1.0",
        "info": {
            "title": " ".join(sorted(owners)) or "Octopii",
            "version": str(max((one.method.since for one in chosen), default=1)),
        },
        "servers": [{"url": server}],
        "paths": {**paths, **_KEY_PATHS, **view_paths},
        "components": {"schemas": {**components, **view_components, "octopii.Problem": _PROBLEM, "octopii.Key": _KEY}},
    }
    bounded: dict[str, Any] = _with_integer_bounds(document)
    return bounded


def _operation(one: JsonMethod, *, arguments: dict[str, Any], result: dict[str, Any]) -> dict[str, Any]:
    text = inspect.cleandoc(one.method.__doc__ or "")
    return {
        "operationId": f"{'query' if one.method.is_query else 'call'}_{one.method.prefix}{one.method.name}",
        **({"summary": text.partition("\n")[0], "description": text} if text else {}),
        "parameters": _parameters(one.options) + ([] if one.method.is_query else [_IDEMPOTENCY_KEY]),
        "requestBody": {"required": True, "content": {"application/json": {"schema": arguments}}},
        "responses": _responses({"application/json": {"schema": result}}),
    }


def _parameters(options: type) -> list[dict[str, Any]]:
    """Describe the parameters of a URL."""
    properties = msgspec.json.schema_components([options])[1][options.__name__]["properties"]
    return [{"name": name, "in": "query", "schema": _without_null(schema)} for name, schema in properties.items()]


def _without_null(schema: dict[str, Any]) -> dict[str, Any]:
    """A parameter that may be None in Python can be left out of a URL, but cannot be null there."""
    choices = [each for each in schema.get("anyOf", ()) if each != {"type": "null"}]
    return choices[0] if len(choices) == 1 else schema


def _responses(content: dict[str, Any]) -> dict[str, Any]:
    problem = {"application/problem+json": {"schema": {"$ref": "#/components/schemas/octopii.Problem"}}}
    return {
        "200": {"description": "The result", "content": content},
        "4XX": {"description": "The call was refused or rejected", "content": problem},
        "5XX": {"description": "The node could not serve the call", "content": problem},
    }


def _with_integer_bounds(schema: Any) -> Any:
    """Say that integers have 64 bits, which is what the log can store."""
    if isinstance(schema, list):
        return [_with_integer_bounds(each) for each in schema]
    if not isinstance(schema, dict):
        return schema
    bounded = {name: _with_integer_bounds(each) for name, each in schema.items()}
    if schema.get("type") == "integer":
        bounded = {"minimum": -(1 << 63), "maximum": (1 << 64) - 1, **bounded}
    return bounded


# --- the status page --------------------------------------------------------------------------------------------------


@functools.cache
def _describe_views() -> tuple[dict[str, Any], dict[str, Any]]:
    """Return the paths that the status page uses, and their components."""
    types = [JobReport, JobId, *{each: None for view in VIEWS for each in (view.body, view.result) if each}]
    found, components = msgspec.json.schema_components(types, ref_template="#/components/schemas/octopii.{name}")
    schemas = dict(zip(types, found, strict=True))

    def operation(name: str, summary: str | None, result: dict[str, Any]) -> dict[str, Any]:
        responses = _responses({"application/json": {"schema": result}})
        return {"operationId": name, "summary": summary, "responses": responses}

    paths: dict[str, Any] = {
        "/v1/status": {"get": operation("get_status", "Return the status of this node.", {"type": "object"})},
        "/v1/jobs/status": {"get": operation("get_job_status", "Return the queues and schedules.", schemas[JobReport])},
    }
    for view in VIEWS:
        described = operation(view.run.__name__, view.run.__doc__, schemas[view.result])
        described |= {
            "description": f"With TLS, this needs the role {view.role}.",
            "parameters": _parameters(view.options),
        }
        if "{id:path}" in view.path:
            described["parameters"].append({"name": "id", "in": "path", "required": True, "schema": schemas[JobId]})
        if view.body is not None:
            described["requestBody"] = {
                "required": True,
                "content": {"application/json": {"schema": schemas[view.body]}},
            }
        paths[view.path.replace(":path", "")] = {"get" if view.body is None else "post": described}
    return paths, {f"octopii.{name}": schema for name, schema in components.items()}


# --- keys -------------------------------------------------------------------------------------------------------------

_KEY = {
    "type": "object",
    "description": "A key has `value`, or `value_hex` if the value is not UTF-8 text. A deleted key has neither.",
    "required": ["key", "revision"],
    "properties": {
        "key": {"type": "string"},
        "revision": {"type": "integer", "description": "The number of the key's last change."},
        "value": {"type": "string"},
        "value_hex": {"type": "string"},
    },
}

_KEY_REFERENCE = {"$ref": "#/components/schemas/octopii.Key"}


def _object(**properties: object) -> dict[str, Any]:
    return {"type": "object", "required": list(properties), "properties": properties}


def _header(name: str, description: str, **schema: object) -> dict[str, Any]:
    return {"name": name, "in": "header", "schema": {"type": "string", **schema}, "description": description}


_READ_HEADERS = [
    _header("If-Match", "The status is 412 unless a single key has one of these ETags."),
    _header("If-None-Match", "The status is 304 if a single key has one of these ETags."),
]

_WRITE_HEADERS = [
    _IDEMPOTENCY_KEY,
    _header("If-Match", "One ETag. Like `if_revision`, but a conflict has the status 412.", pattern="^[^*,]*$"),
    _header("If-None-Match", "Like `if_revision=0`, but a conflict has the status 412.", enum=["*"]),
]

_ETAG = {"ETag": {"schema": {"type": "string"}, "description": "The revision of a single key, in double quotes."}}


def _key_operation(name: str, summary: str, options: type, result: dict[str, Any], **members: object) -> dict[str, Any]:
    responses = _responses({"application/json": {"schema": result}})
    if options is ReadOptions:
        responses["200"]["headers"] = _ETAG
        responses["304"] = {"description": "The key has not changed", "headers": _ETAG}
    return {
        "operationId": name,
        "summary": summary,
        "parameters": _parameters(options) + (_READ_HEADERS if options is ReadOptions else _WRITE_HEADERS),
        **members,
        "responses": responses,
    }


_KEY_PARAMETER = {
    "name": "key",
    "in": "path",
    "required": True,
    "schema": {"type": "string"},
    "description": "A key, or the beginning of keys with `prefix=true`. A slash may be sent as it is, or as %2F.",
}

_PAGE = _object(
    revision={"type": "integer"},
    items={"type": "array", "items": _KEY_REFERENCE},
    next={"type": "string", "description": "The `start` of the next page; empty if this is the last one."},
)

_KEY_PATHS: Final[dict[str, Any]] = {
    "/v1/kv/{key}": {
        "parameters": [_KEY_PARAMETER],
        "get": _key_operation(
            "get_key", "Read a key, or those with a prefix.", ReadOptions, {"anyOf": [_KEY_REFERENCE, _PAGE]}
        ),
        "put": _key_operation(
            "put_key",
            "Set a key. The body is the value.",
            WriteOptions,
            _object(revision={"type": "integer"}),
            requestBody={"required": True, "content": {"application/octet-stream": {}}},
        ),
        "delete": _key_operation("delete_key", "Delete a key.", DeleteOptions, _object(deleted={"type": "boolean"})),
    },
    "/v1/watch/{key}": {
        "parameters": [_KEY_PARAMETER],
        "get": {
            "operationId": "watch_key",
            "summary": "Get every change of a key, or of those with a prefix, as server-sent events.",
            "description": "The id of an event is its revision, and its data are the key. With the id of the last "
            "event in the header `Last-Event-ID`, a watch continues after it. If changes since then are no longer "
            "kept, the status is 409; with `reset=true`, an event `reset` and the present items follow instead.",
            "parameters": _parameters(WatchOptions),
            "responses": _responses({"text/event-stream": {"schema": {"type": "string"}}}),
        },
    },
}
