"""Calls a method of a typed state machine over HTTP."""

import msgspec

from tests.http.requests import Answer, request


def post(url: str, path: str, arguments: object = None, **headers: str) -> Answer:
    """Send a call."""
    sent = {"Content-Type": "application/json", **{name.replace("_", "-"): value for name, value in headers.items()}}
    return request(url, path, method="POST", body=msgspec.json.encode(arguments or {}), headers=sent)
