"""The status page: the files in `page/`, joined into one document that loads nothing but JSON from the same server.

The content security policy permits exactly the script and the style in it, by their hashes. So text from a node,
such as a warning, can never run as a script.
"""

import base64
import hashlib
import re
from importlib.resources import files
from typing import Final

from octopii.http.messages import Request, Response

STYLES: Final = ("overview.css", "views.css")
SCRIPTS: Final = (
    "text.js", "elements.js", "requests.js", "charts.js", "overview.js", "actions.js", "view_parts.js", "job_views.js",
    "store_views.js", "query_form.js", "state_machine_view.js", "navigation.js",
)  # fmt: skip
"""The scripts share one scope. The last one starts the page."""


def _read(*names: str) -> str:
    return "\n".join(files("octopii.http").joinpath("page", name).read_text(encoding="utf-8") for name in names)


PAGE: Final = (
    _read("index.html")
    .replace("<style>", f"<style>\n{_read(*STYLES)}")
    .replace("<script>", f'<script>\n"use strict";\n{_read(*SCRIPTS)}')
)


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
