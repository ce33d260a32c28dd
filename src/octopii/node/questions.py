"""Carries the questions of a node with a member list: one short connection for each.

`octopii.replica.cluster.joining` decides whom to ask, and what follows from the answer.
"""

import asyncio
from collections.abc import Callable

from octopii.net.connection import Connection, Frames, convert_tls_error, dial, disconnect_reason
from octopii.net.tls import TlsContext
from octopii.wire.access import PeerCertificate
from octopii.wire.handshake import Handshake, Hello


class _Question:
    """Waits for the end of one handshake."""

    def __init__(self) -> None:
        self.outcome: asyncio.Future[Hello | str] = asyncio.get_running_loop().create_future()

    def on_opened(self, connection: Connection) -> None:
        """Do nothing: the handshake follows."""

    def on_admitted(self, connection: Connection, peer: Hello) -> None:
        """Take the answer."""
        if not self.outcome.done():
            self.outcome.set_result(peer)

    def on_frames(self, connection: Connection, frames: Frames) -> None:
        """Do nothing: the answer was all."""

    def on_partial_frame(self, connection: Connection) -> None:
        """Do nothing: the answer was all."""

    def on_closed(self, connection: Connection, error: BaseException | None) -> None:
        """Take the reason why there is no answer."""
        if not self.outcome.done():
            self.outcome.set_result(disconnect_reason(error))


async def ask(
    address: str, handshake: Callable[[PeerCertificate | None], Handshake], *, tls: TlsContext | None, timeout: float
) -> Hello | str:
    """Return the answer of the node at an address, or why there is none. `handshake` gets its certificate."""
    question = _Question()
    connection = Connection(question, handshake)
    try:
        async with asyncio.timeout(timeout):
            await dial(address, connection, tls=tls, timeout=timeout)
            return await question.outcome
    except (OSError, ValueError) as error:  # includes timeouts, `ssl.SSLError` and invalid host names
        return disconnect_reason(convert_tls_error(error))
    finally:
        connection.abort()
