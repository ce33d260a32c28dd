"""Keeps pages of other sites from calling a node through their visitor's browser.

The rules rest on what a page cannot choose: the headers `Origin`, `Sec-Fetch-Site`, `Host` and `Connection`, and the
version of HTTP. A reverse proxy passes the first two on, and replaces the others.
"""

import functools
from collections.abc import Mapping
from urllib.parse import urlsplit

from octopii.http.messages import Request
from octopii.http.problems import Problem

LOOPBACK_HOSTS = frozenset({"localhost", "127.0.0.1", "::1"})

FORWARDING_HEADERS = frozenset({"forwarded", "via", "x-forwarded-for", "x-forwarded-proto", "x-real-ip"})

MAX_REMEMBERED_HOSTS = 32
"""Values of `Host` and `Origin` that stay parsed. A node is known by few names."""


def check_origin(headers: Mapping[str, str]) -> None:
    """Refuse what a browser sends on behalf of another site; raises `Problem`. Other programs send neither header.

    Browsers send `Sec-Fetch-Site` only to HTTPS and to their own host. Elsewhere, `Origin` has to fit `Host`.
    """
    origin, site = headers.get("origin"), headers.get("sec-fetch-site", "none")
    if site == "same-origin" or (origin is None and site == "none"):
        return
    text = f"a page of another site ({origin or site}) may not call this node"
    if origin is None or site != "none":
        raise Problem(403, text)
    host = headers.get("host", "")
    (name, port), (page_name, page_port) = _split_host(host), _split_host(origin.partition("://")[2])
    if not name or name != page_name or port not in (None, page_port):  # nginx's `$host` has no port
        remedy = "if the page is your own, let the proxy pass on Host (nginx: proxy_set_header Host $host)"
        raise Problem(403, f"{text} at {host}; {remedy}")


def check_loopback_host(request: Request) -> None:
    """Refuse a browser that has reached a loopback address under another name; raises `Problem`.

    A site can let its name lead to this host, and then looks like the node to a browser (DNS rebinding).
    """
    headers = request.headers
    name, port = _split_host(headers.get("host", ""))
    if name in LOOPBACK_HOSTS:
        return
    # A page can add the headers of a proxy, but its browser asks to keep the connection. A proxy does not.
    has_marks_of_proxy = request.version == "1.0" or port is None or not FORWARDING_HEADERS.isdisjoint(headers)
    if not has_marks_of_proxy or "keep-alive" in headers.get("connection", "").lower():
        raise Problem(
            403,
            f"only this host can reach the node, so Host has to be 127.0.0.1, not {name}; a proxy that passes on "
            "another name has to set X-Forwarded-For, and must not send Connection: keep-alive",
        )


@functools.lru_cache(MAX_REMEMBERED_HOSTS)
def _split_host(host: str) -> tuple[str, int | None]:
    """Return name and port of "name[:port]". What is malformed has no name, and the port 0."""
    try:
        parts = urlsplit(f"//{host}")
        return parts.hostname or "", parts.port
    except ValueError:
        return "", 0
