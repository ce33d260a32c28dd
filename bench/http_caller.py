"""The least that an HTTP/1.1 client has to do. A library would use more of the shared cores than the servers."""

import asyncio
import re

_LENGTH = re.compile(rb"content-length: *(\d+)", re.IGNORECASE)


class HttpCaller:
    """One connection, with one request at a time. Any status but 200 is an error."""

    def __init__(self, address: str, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        self._address, self._reader, self._writer = address, reader, writer

    @classmethod
    async def connect(cls, address: str) -> "HttpCaller":
        host, _, port = address.rpartition(":")
        return cls(address, *await asyncio.open_connection(host, int(port)))

    async def request(self, method: str, path: str, body: bytes = b"") -> bytes:
        head = f"{method} {path} HTTP/1.1\r\nHost: {self._address}\r\nContent-Length: {len(body)}\r\n\r\n"
        self._writer.write(head.encode() + body)
        reply = await self._reader.readuntil(b"\r\n\r\n")
        length = _LENGTH.search(reply)
        assert reply.startswith(b"HTTP/1.1 200"), reply
        assert length is not None, reply
        return await self._reader.readexactly(int(length[1]))

    def close(self) -> None:
        self._writer.close()
