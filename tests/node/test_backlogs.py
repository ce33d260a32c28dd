"""The order in which a server passes on the requests of its clients."""

import asyncio
from unittest.mock import Mock

from octopii.config import Config
from octopii.net.connection import Connection
from octopii.node import server
from octopii.wire.frames import FrameType
from octopii.wire.handshake import ConnectionKind, Hello
from octopii.wire.requests import StatusRequest, encode_request

FRAME = (FrameType.REQUEST.value, memoryview(encode_request(StatusRequest(1))))


def test_clients_with_long_backlogs_are_served_round_robin(monkeypatch):
    """Each iteration of the event loop serves one, so heartbeats leave in between. Other clients do not wait."""
    monkeypatch.setattr(server, "MAX_CLIENT_REQUESTS", 4)
    handler, served = Mock(count_throttled=lambda _: 0), []
    handler.on_client_requests = lambda _connection, requests: served.append(len(requests))
    config = Config(node_id=1, data_dir="/node-1")
    part = server.Server(config, handler, tls=None, handshake=Mock(), is_member=Mock(), logger=Mock())

    async def play():
        for count in (9, 9, 2):
            connection = Connection(part, Mock())
            connection.peer = Hello(kind=ConnectionKind.CLIENT)
            part._clients[connection] = server._Client()
            part.on_frames(connection, [FRAME] * count)
        totals = []
        for _ in range(4):
            totals.append(sum(served))
            await asyncio.sleep(0)
        return totals

    assert asyncio.run(play()) == [2, 6, 10, 10]
