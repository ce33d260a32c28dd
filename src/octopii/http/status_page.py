"""The status page: one HTML file, which loads nothing but `v1/status` and `v1/jobs/status` from the same server.

The content security policy permits exactly the script and the style in the file, by their hashes. So text from a node,
such as a warning, can never run as a script.
"""

import base64
import hashlib
import re
from importlib.resources import files
from typing import Final

from octopii.http.messages import Request, Response

PAGE: Final = files("octopii.http").joinpath("status_page.html").read_text(encoding="utf-8")


def _hash(tag: str) -> str:
    """Return the hash of the only element with this tag, as a policy names it."""
    (content,) = re.findall(f"<{tag}>(.*?)</{tag}>", PAGE, re.DOTALL)
    return f"'sha256-{base64.b64encode(hashlib.sha256(content.encode()).digest()).decode()}'"


HEADERS: Final = {
    "Content-Security-Policy": (
        f"default-src 'none'; script-src {_hash('script')}; style-src {_hash('style')}; connect-src 'self'; "
        "img-src data:; base-uri 'none'; form-action 'none'; frame-ancestors 'none'"
    ),
    "X-Content-Type-Options": "nosniff",
    "Referrer-Policy": "no-referrer",
    "Cache-Control": "no-cache",
}

_RESPONSE: Final = Response(
    PAGE.encode(),
    (("content-type", "text/html; charset=utf-8"), *((name.lower(), value) for name, value in HEADERS.items())),
)


async def status_page(_request: Request) -> Response:
    """Return the page."""
    return _RESPONSE
