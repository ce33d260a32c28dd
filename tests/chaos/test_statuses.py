"""The status on which the operator and the nemesis decide belongs to the node that they have asked."""

import asyncio
import contextlib

import pytest

from tests.chaos.nemesis import info_of
from tests.chaos.proxy import CHUNK_BYTES
from tests.node.cluster import running


@contextlib.asynccontextmanager
async def ending_after_the_handshake(address):
    """Yield the address of a proxy that passes only a node's first message on, and a list of these messages."""
    welcomes = []

    async def forward(reader, writer):
        node_reader, node_writer = await asyncio.open_connection(*address.rsplit(":", 1))
        with contextlib.closing(writer), contextlib.closing(node_writer):
            node_writer.write(await reader.read(CHUNK_BYTES))
            welcomes.append(await node_reader.read(CHUNK_BYTES))
            writer.write(welcomes[-1])

    async with await asyncio.start_server(forward, "127.0.0.1") as server:
        yield f"127.0.0.1:{server.sockets[0].getsockname()[1]}", welcomes


@pytest.mark.integration
def test_no_other_member_answers_for_a_node_that_ends_after_the_handshake(tmp_path):
    async def ask():
        async with running(tmp_path) as cluster:
            follower = (await cluster.leader()).status["id"] % 3 + 1
            async with ending_after_the_handshake(cluster.addresses[follower]) as (address, welcomes):
                return await info_of(address), welcomes

    status, welcomes = asyncio.run(ask())
    assert any(welcomes)
    assert status == {}
