"""HTTP requests for tests, with the standard library.

This code counts for the code hash in the stored data of release 1.1, so it has to stay as it is.
"""

import http.client
import json
import ssl
import time
from collections.abc import Iterable, Mapping
from typing import Any
from urllib.parse import urljoin, urlsplit

import msgspec

TIMEOUT_SECONDS = 20.0


class Answer(msgspec.Struct, frozen=True):
    """A response. Header names are in lower case."""

    status: int
    headers: dict[str, str]
    body: bytes

    @property
    def json(self) -> Any:
        """The body as JSON."""
        return json.loads(self.body)


def request(
    url: str,
    path: str,
    *,
    method: str = "GET",
    body: bytes | Iterable[bytes] | None = None,
    headers: Mapping[str, str] | None = None,
    tls: ssl.SSLContext | None = None,
) -> Answer:
    """Send a request to the server at `url`, and return its response. `path` may be relative to it."""
    address = urlsplit(url).netloc
    connection = (
        http.client.HTTPConnection(address, timeout=TIMEOUT_SECONDS)
        if tls is None
        else http.client.HTTPSConnection(address, timeout=TIMEOUT_SECONDS, context=tls)
    )
    try:
        connection.request(method, urljoin(urlsplit(url).path or "/", path), body, dict(headers or {}))
        response = connection.getresponse()
        return Answer(response.status, {name.lower(): value for name, value in response.getheaders()}, response.read())
    finally:
        connection.close()


def wait_until_ready(url: str) -> None:
    """Wait until `/readyz` succeeds: soon after its start, a node finds out whether it has caught up."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while (answer := request(url, "readyz")).status != 200:
        assert time.monotonic() < deadline, answer
        time.sleep(0.02)


def problem(answer: Answer) -> dict[str, Any]:
    """Return the body of an error, which must be `application/problem+json` and fit the status."""
    assert answer.headers["content-type"] == "application/problem+json", answer
    body: dict[str, Any] = answer.json
    assert body["status"] == answer.status
    assert body["outcome"] in ("not_applied", "rejected", "outcome_unknown")
    return body
