"""One process runs several chaos tests, whose networks have the same names."""

import asyncio
import contextlib
import socket
from pathlib import Path

import pytest

from tests.chaos import namespaces


@pytest.mark.integration
def test_closed_network_leaves_no_device_while_a_namespace_is_still_in_use():
    """An open file keeps the namespace here, as the unfinished connections of a killed node do."""
    if not namespaces.available():
        pytest.skip("network namespaces need root and ip")
    with contextlib.ExitStack() as files:
        network = namespaces.NamespaceNetwork()
        try:
            asyncio.run(network.attach(1))
            files.enter_context(Path("/run/netns", network.prefix(1)[-1]).open())
            device = network._port(1)
            assert device in dict(socket.if_nameindex()).values()
        finally:
            asyncio.run(network.close())
        assert device not in dict(socket.if_nameindex()).values()
