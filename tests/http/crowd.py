"""Many clients of an HTTP server at once, in a process of their own: `python -m tests.http.crowd URL COUNT KIND...`.

The kinds are the functions below that take a reader and a writer. Prints how many clients of each ended how, as JSON.
"""

import asyncio
import json
import resource
import socket
import sys
from collections import Counter
from collections.abc import Awaitable, Callable
from urllib.parse import urlsplit

PATIENCE_SECONDS = 300.0

LARGE_BODY = (
    b"POST /v1/call/add HTTP/1.1\r\nHost: localhost\r\n"
    b"Content-Type: application/json\r\nContent-Length: 1000000000\r\n\r\n"
)

Behaviour = Callable[[asyncio.StreamReader, asyncio.StreamWriter], Awaitable[None]]


async def polite(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Ask for something small."""
    writer.write(b"GET /livez HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")


async def silent(_reader: asyncio.StreamReader, _writer: asyncio.StreamWriter) -> None:
    """Say nothing."""


async def deaf(_reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send requests for the status page until the server gives up, and read nothing."""
    while not writer.transport.is_closing():
        writer.write(b"GET / HTTP/1.1\r\nHost: localhost\r\n\r\n")
        await writer.drain()
        await asyncio.sleep(0)  # for the other clients


async def large(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
    """Send a body of a gigabyte until there is a response."""
    # On a busy host, the server may have sent 408 and closed by now. A write that fails would discard that response.
    await asyncio.sleep(0.01)
    writer.write(LARGE_BODY)
    while not reader._buffer and not writer.transport.is_closing():  # type: ignore[attr-defined]
        writer.write(bytes(1 << 16))
        await writer.drain()
        await asyncio.sleep(0)


async def visit(host: str, port: int, behave: Behaviour) -> str:
    """Connect, behave, and return the status of the response, or how the connection ended without one."""
    try:
        async with asyncio.timeout(PATIENCE_SECONDS):
            connection = socket.socket()
            connection.setblocking(False)
            for option in (socket.SO_RCVBUF, socket.SO_SNDBUF):  # so that a server soon notices who does not read
                connection.setsockopt(socket.SOL_SOCKET, option, 4096)
            await asyncio.get_running_loop().sock_connect(connection, (host, port))
            reader, writer = await asyncio.open_connection(sock=connection, limit=1024)
            try:
                await behave(reader, writer)
                line = await reader.readline()
                return line.split()[1].decode() if line else "closed"
            finally:
                writer.transport.abort()
    except ConnectionError:
        return "disconnected"
    except TimeoutError:
        return "timed out"


KINDS: dict[str, Behaviour] = {each.__name__: each for each in (polite, silent, deaf, large)}


async def main(url: str, count: int, names: list[str]) -> None:
    """Run `count` clients of each kind, and print how they ended."""
    _, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (hard, hard))
    parts = urlsplit(url)
    visits = [visit(parts.hostname or "", parts.port or 0, KINDS[name]) for _ in range(count) for name in names]
    ends = await asyncio.gather(*visits)
    found = {name: Counter(ends[number :: len(names)]) for number, name in enumerate(names)}
    print(json.dumps(found))


if __name__ == "__main__":
    asyncio.run(main(sys.argv[1], int(sys.argv[2]), sys.argv[3:]))
