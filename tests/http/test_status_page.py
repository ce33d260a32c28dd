"""The status page as a server sends it. `tests/integration/test_status_page.py` opens it in a browser."""

import asyncio
import re
import tomllib
from pathlib import Path

from octopii.http.messages import Request
from octopii.http.status_page import HEADERS, PAGE, SCRIPTS, STYLES, status_page

MAX_PAGE_BYTES = 80_000


def test_the_page_is_one_small_file() -> None:
    """It has less than 80 kB, and names no address that a browser would load."""
    assert len(PAGE.encode()) < MAX_PAGE_BYTES
    loaded = re.findall(r"""(?:src=|href=|url\(|import\(|action=)\s*["']?([^"')\s>]+)""", PAGE)
    assert [address for address in loaded if not address.startswith(("data:", "#/"))] == []


def test_the_policy_permits_nothing_but_the_page_itself() -> None:
    """Scripts and styles run only if they have the hash of those in the file; nothing may be loaded from elsewhere."""
    headers = dict(asyncio.run(status_page(Request("GET", "/", "", {}))).headers)
    policy = dict(part.strip().split(" ", 1) for part in headers["content-security-policy"].split(";"))
    assert policy["default-src"] == policy["base-uri"] == policy["frame-ancestors"] == "'none'"
    assert re.fullmatch(r"'sha256-[\w+/=]{44}'", policy["script-src"])
    assert re.fullmatch(r"'sha256-[\w+/=]{44}'", policy["style-src"])
    assert policy["connect-src"] == "'self'"
    assert headers["content-type"].startswith("text/html")
    assert HEADERS.items() <= {name.title(): value for name, value in headers.items()}.items()


def test_every_file_is_in_the_page_and_in_the_wheel() -> None:
    """The pattern of pyproject.toml finds exactly the files that the page is made of."""
    root = Path(__file__).parents[2]
    patterns = tomllib.loads((root / "pyproject.toml").read_text("utf-8"))["tool"]["setuptools"]["package-data"][
        "octopii"
    ]
    packed = {
        path.name for each in patterns for path in (root / "src/octopii").glob(each) if path.parent.name == "page"
    }
    assert packed == {"index.html", *STYLES, *SCRIPTS}
