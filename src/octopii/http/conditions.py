"""Headers that change the meaning of a write are honoured or refused, but never ignored (RFC 9110, 13.1 and 14.5).

The entity tag of a key is its revision in double quotes.
"""

import re
from collections.abc import Mapping
from typing import Final

from octopii.http.problems import Problem

_CONDITIONS: Final = ("If-Match", "If-None-Match")

_REMEDIES: Final = {
    "If-Unmodified-Since": "the node keeps no dates of changes; for a key, use If-Match or ?if_revision=",
    "If": "for a key, use If-Match or ?if_revision=",
    "Content-Range": "send the whole body in one request",
    "Range": "a write cannot be limited to a part",
}

_ENCODINGS: Final = {
    "Content-Encoding": re.compile(r"|identity|none|utf-?8|(?!.*(zip|zstd|zlib|deflate|brotli|compress))\w+/[\w.+-]+"),
    "Transfer-Encoding": re.compile(r"|chunked"),
}
"""The values of each header that leave the body as it is. Many programs send a charset or a media type by mistake."""

MEANINGFUL_HEADERS: Final = frozenset(name.lower() for name in (*_CONDITIONS, *_REMEDIES, *_ENCODINGS))
"""A write without any of these headers needs no check."""

_CONDITION_IN_BODY: Final = re.compile(rb"revision|if[-_]?(none[-_]?)?match|\betag", re.IGNORECASE)

_REVISION_TAG: Final = re.compile(r'"([1-9][0-9]{0,17})"')


def check_write_headers(headers: Mapping[str, str], *, has_etags: bool, has_body: bool) -> None:
    """Raise `Problem` for a header that the route of a write would ignore."""
    refused = _REMEDIES if has_etags else _REMEDIES | dict.fromkeys(_CONDITIONS, "only keys in /v1/kv/ have an ETag")
    for name, remedy in refused.items():
        if name.lower() in headers:
            raise Problem(400, f"the header {name} is not supported here: {remedy}")
    for name, plain in _ENCODINGS.items():
        if has_body and not plain.fullmatch((given := headers.get(name.lower(), "")).lower()):
            text = f"{name} {given[:64]!r} is not supported: send the body without that encoding"
            raise Problem(415, text, headers={"accept-encoding": "identity"})


def check_delete_body(body: bytes) -> None:
    """Raise `Problem` if the body of a DELETE seems to have a condition. Any other body is ignored."""
    if _CONDITION_IN_BODY.search(body):
        raise Problem(400, "the body of a DELETE is not read; put its condition into If-Match or ?if_revision=")


def revision_in_headers(headers: Mapping[str, str], if_revision: int | None) -> int:
    """Return the revision that `If-Match` or `If-None-Match` of a write requires; raises `Problem`."""
    required = set() if if_revision is None else {if_revision}
    if (none_match := headers.get("if-none-match")) is not None:
        if none_match != "*":
            raise Problem(400, "a write supports only If-None-Match: *, which requires that the key does not exist")
        required.add(0)
    if (match := headers.get("if-match")) is not None:
        if (found := _REVISION_TAG.fullmatch(match)) is None:
            status = 400 if any(each in match for each in "*,\n") else 412  # no key has any other single tag
            raise Problem(status, f'If-Match must be one revision in double quotes, such as "17", not {match[:64]!r}')
        required.add(int(found[1]))
    if len(required) > 1:
        raise Problem(412, "If-Match, If-None-Match and ?if_revision= contradict each other; send only one of them")
    return required.pop()


def is_not_modified(headers: Mapping[str, str], etag: str) -> bool:
    """Return whether the client of a read already has this version. Raises `Problem` if it requires another one."""
    if "if-match" in headers and not _tags(headers["if-match"]) & {etag, "*"}:
        raise Problem(412, f"the key has the ETag {etag}, which If-Match does not name")
    return "if-none-match" in headers and bool(_tags(headers["if-none-match"]) & {etag, f"W/{etag}", "*"})


def _tags(header: str) -> set[str]:
    return set(header.replace(",", " ").split())
