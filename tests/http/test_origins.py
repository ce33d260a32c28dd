"""Which requests count as those of another site. `tests/integration/test_proxy_and_browser.py` has real ones."""

import contextlib

import pytest

from octopii.http.messages import Request
from octopii.http.origins import check_loopback_host, check_origin
from octopii.http.problems import Problem


def outcome(is_accepted: bool) -> contextlib.AbstractContextManager[object]:
    """Expect a refusal, or none."""
    return contextlib.nullcontext() if is_accepted else pytest.raises(Problem)


@pytest.mark.parametrize(
    ("origin", "site", "host", "is_accepted"),
    [
        (None, None, "127.0.0.1:8001", True),
        ("https://shop.test", "same-origin", "127.0.0.1:8001", True),
        ("http://shop.test:8080", None, "shop.test", True),
        ("http://[::1]:8080", None, "[::1]:8080", True),
        ("http://shop.test:8080", None, "shop.test:8001", False),
        ("http://shop.test", None, "127.0.0.1:8001", False),
        ("https://shop.test:8443", "same-site", "shop.test", False),
        (None, "cross-site", "shop.test", False),
        ("null", None, "", False),
        ("http://[", None, "[", False),
    ],
)
def test_the_browser_s_word_counts_and_otherwise_the_host(origin, site, host, is_accepted) -> None:
    """A proxy may replace `Host`, or drop its port."""
    headers = {"origin": origin, "sec-fetch-site": site, "host": host}
    with outcome(is_accepted):
        check_origin({name: value for name, value in headers.items() if value is not None})


@pytest.mark.parametrize(
    ("version", "headers", "is_accepted"),
    [
        ("1.1", {"host": "localhost:8001", "connection": "keep-alive"}, True),
        ("1.0", {"host": "shop.test:8080", "connection": "close"}, True),
        ("1.1", {"host": "shop.test"}, True),
        ("1.1", {"host": "shop.test:8080", "x-forwarded-for": "127.0.0.1"}, True),
        ("1.1", {"host": "shop.test:8001"}, False),
        ("1.1", {"host": "shop.test", "connection": "Keep-Alive", "x-forwarded-for": "127.0.0.1"}, False),
    ],
)
def test_only_a_proxy_may_use_another_name_for_loopback(version, headers, is_accepted) -> None:
    """A page cannot pass for one."""
    with outcome(is_accepted):
        check_loopback_host(Request("GET", "/", "", headers, version))
