"""The spare connections of a blocking client to its witnesses. `core/witnesses.py` says what they are for."""

import random
import threading
from collections.abc import Iterator
from contextlib import suppress
from typing import Final

from octopii.base.network import parse_address
from octopii.client.core.witnesses import WitnessCheck
from octopii.client.driver import ClientDriver
from octopii.errors import OctopiiError
from octopii.net.blocking import NOTHING, BlockingConnection
from octopii.net.lookups import RESOLVER
from octopii.wire.frames import WireError
from octopii.wire.requests import WitnessList

DIAL_SECONDS = 1.0
"""Timeout for each address of a witness. No caller waits for it."""


class Witnesses:
    """Connects to the witnesses of one `WitnessList`. A thread does that, because a lookup or a dial can hang."""

    def __init__(self, listed: WitnessList, driver: ClientDriver, patience: float) -> None:
        self.listed: Final = listed
        self.connections: Final[dict[int, BlockingConnection]] = {}
        self.is_searching: bool = True
        self._driver = driver
        self._patience = patience
        self._is_closed = False
        try:
            threading.Thread(target=self._search, name="octopii-witnesses", daemon=True).start()
        except RuntimeError:  # the process may have no further threads
            self.is_searching = False

    def _search(self) -> None:
        addresses = self._addresses()
        while len(self.connections) < self.listed.needed and not self._is_closed and (address := next(addresses, "")):
            with suppress(OSError, OctopiiError, WireError):
                self._dial(address)
        self.is_searching = False
        if self._is_closed:
            self.close()

    def _addresses(self) -> Iterator[str]:
        """Yield IP addresses with ports. The order is random, so that the next search may avoid a slow member."""
        settings = self._driver.settings
        # A client that is meant for certain nodes dials no others.
        listed = self.listed.addresses if settings.limits.connection.follow_leader else []
        configured = [each for each in settings.addresses if each not in listed]
        for group in (listed, configured):
            for address in random.SystemRandom().sample(group, len(group)):
                with suppress(OSError, ValueError):
                    lookup = RESOLVER.look_up(*parse_address(address))
                    try:
                        found = lookup.result(settings.limits.connection.connect_timeout)
                    finally:
                        lookup.cancel()
                    for *_, (host, port, *_) in found:
                        yield f"{host}:{port!s}"

    def _dial(self, address: str) -> None:
        connection = BlockingConnection(address, self._driver.settings.tls)
        try:
            hello = connection.connect(self._driver.cluster_id, seconds=DIAL_SECONDS, is_spare=True)
            if self.listed.incarnations.get(hello.node_id) == hello.incarnation:
                connection.stop_blocking(self._patience)
                self.connections.setdefault(hello.node_id, connection)
        finally:
            if connection not in self.connections.values():
                connection.socket.close()

    def ask(self, question: bytes, check: WitnessCheck) -> None:
        """Send the frame with an `AskTerm` to each witness."""
        for connection in self.connections.values():
            if connection.exchange(question, waits=False) is None:
                check.dismiss()

    def hear(self, check: WitnessCheck) -> None:
        """Wait a moment for the replies."""
        for witness, connection in self.connections.items():
            while witness in check.awaited and check.seated is not None:
                received = connection.exchange()
                if received is None:
                    check.dismiss()
                elif received is NOTHING:
                    return
                else:
                    for reply in received.replies:
                        check.on_reply(witness, reply)

    def close(self) -> None:
        """Close the connections, and end the search."""
        self._is_closed = True
        for connection in list(self.connections.values()):
            connection.socket.close()
