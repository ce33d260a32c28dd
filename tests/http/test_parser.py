"""Bytes become requests, however they are cut, and within limits."""

import pytest

from octopii.http import parser
from octopii.http.parser import ParsedRequest, RequestParser
from octopii.http.problems import Problem

PUT = b"PUT /k%C3%A4?a=1 HTTP/1.1\r\nHost: h\r\n"
CHUNKED = PUT + b"Transfer-Encoding: chunked\r\n\r\n"
UPGRADE = b"Connection: Upgrade, HTTP2-Settings\r\nUpgrade: h2c\r\nHTTP2-Settings: AAEA\r\n"


def parse(data: bytes, size: int = 1 << 20) -> list[ParsedRequest]:
    """Parse data that arrives in parts of a size."""
    found = RequestParser(None)
    for start in range(0, len(data), size):
        part = memoryview(data)[start : start + size]
        while part:
            part = part[found.feed(part) :]
    return list(found.requests)


@pytest.mark.parametrize("size", [1, 7, 1000])
def test_each_way_to_send_a_body_gives_the_same_request(size: int) -> None:
    """Also with an offer to change the protocol, with a whole URL, and with trailers, which are no headers."""
    sized, chunks = b"Content-Length: 5\r\n\r\nhello", b"2\r\nhe\r\n3;x=y\r\nllo\r\n0\r\nOrigin: trailer\r\n\r\n"
    ways = [
        PUT + sized,
        CHUNKED + chunks,
        PUT + UPGRADE + sized,
        CHUNKED.replace(b"Host", UPGRADE + b"Host") + chunks,
        PUT.replace(b"/k", b"http://h/k") + sized,
    ]
    found = [(one.path, one.query, one.body, one.headers.get("origin")) for one in parse(b"".join(ways), size)]
    assert found == [("/kä", "a=1", b"hello", None)] * len(ways)


@pytest.mark.parametrize("size", [1000, 1 << 20])
def test_a_head_may_have_exactly_the_limit(size: int) -> None:
    """One more byte is refused."""
    head = (PUT + b"X: ").ljust(parser.MAX_HEAD_BYTES - 4, b"x")
    assert len(parse(head + b"\r\n\r\n", size)) == 1
    with pytest.raises(Problem, match="more than 16384 bytes"):
        parse(head + b"x\r\n\r\n", size)


REFUSED = {
    "endless URL": b"GET /" + b"x" * 2 * parser.MAX_HEAD_BYTES,
    "endless empty lines": b"\r\n" * parser.MAX_HEAD_BYTES,
    "endless trailer": CHUNKED + b"0\r\nX: " + b"x" * 2 * parser.MAX_HEAD_BYTES,
    "many headers": PUT + b"".join(b"X%d: 1\r\n" % number for number in range(parser.MAX_HEADERS)) + b"\r\n",
    "no host": b"GET / HTTP/1.1\r\n\r\n",
    "two hosts": PUT + b"Host: other\r\n\r\n",
    "two lengths": PUT + b"Content-Length: 1\r\nContent-Length: 2\r\n\r\n",
    "length and chunks": PUT + b"Content-Length: 1\r\nTransfer-Encoding: chunked\r\n\r\n",
    "compressed chunks": PUT + b"Transfer-Encoding: gzip, chunked\r\n\r\n",
    "tunnel": b"CONNECT h:1 HTTP/1.1\r\nHost: h\r\n\r\n",
    "unescaped URL": "GET /ä HTTP/1.1\r\nHost: h\r\n\r\n".encode(),
}


@pytest.mark.parametrize("name", REFUSED)
def test_what_is_unclear_or_endless_is_refused(name: str) -> None:
    """The status is 400."""
    with pytest.raises(Problem) as raised:
        parse(REFUSED[name])
    assert raised.value.status == 400


def test_one_call_parses_a_limited_number_of_requests() -> None:
    """So a connection can stop before they fill the memory."""
    found, one = RequestParser(None), PUT + b"\r\n"
    found.feed(memoryview(one * 1000))
    assert len(found.requests) == parser.PIECE_BYTES // len(one)
