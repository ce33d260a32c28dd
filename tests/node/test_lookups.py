"""A name whose lookup hangs is in nobody's way. The resolver is a mock."""

import asyncio
import socket
import subprocess
import sys
import threading
import weakref
from types import SimpleNamespace

import pytest

from octopii.net import lookups
from octopii.net.connection import dial
from octopii.net.lookups import Resolver
from tests.node.cluster import TIMEOUT


@pytest.fixture
def names(monkeypatch):
    """All names are this host, but the lookup of dead.test fails, and only when it is released."""
    names = SimpleNamespace(asked=[], release=threading.Event())

    def getaddrinfo(host, port, *_, **__):
        names.asked.append(host)
        if host == "dead.test":
            names.release.wait()
            raise socket.gaierror(socket.EAI_AGAIN, "no name server")
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", ("127.0.0.1", port))]

    monkeypatch.setattr(socket, "getaddrinfo", getaddrinfo)
    yield names
    names.release.set()


def test_dials_of_a_name_that_hangs_share_one_lookup_and_delay_no_other_name(names):
    """They are more than any pool has threads. Each gets the error in the end."""

    class Leaves(asyncio.Protocol):
        def connection_made(self, transport):
            transport.close()

    async def main(port):
        dials = [dial(f"dead.test:{each}", Leaves(), tls=None, timeout=2 * TIMEOUT) for each in range(1, 41)]
        dead = asyncio.gather(*dials, return_exceptions=True)
        await asyncio.sleep(0)
        try:
            await dial(f"alive.test:{port}", Leaves(), tls=None, timeout=TIMEOUT)
        finally:
            names.release.set()
        assert set(map(type, await dead)) == {socket.gaierror}

    with socket.create_server(("127.0.0.1", 0)) as server:
        asyncio.run(main(server.getsockname()[1]))
    assert sorted(names.asked) == ["alive.test", "dead.test"]


def test_lookups_and_their_callers_are_limited(names, monkeypatch):
    """A caller that gives up leaves nothing behind, and a lookup that ends makes room."""
    monkeypatch.setattr(lookups, "MAX_LOOKUPS", 1)
    resolver = Resolver()
    impatient = weakref.ref(resolver.look_up("dead.test", 1))
    patient = resolver.look_up("dead.test", 1)
    impatient().cancel()
    assert impatient() is None
    with pytest.raises(OSError, match="name servers"):
        resolver.look_up("alive.test", 1)
    names.release.set()
    assert isinstance(patient.exception(TIMEOUT), socket.gaierror)
    assert resolver.look_up("alive.test", 7).result(TIMEOUT)[0][4] == ("127.0.0.1", 7)


FORKS = """
import os, socket, threading
from octopii.net.lookups import RESOLVER
parent = os.getpid()
socket.getaddrinfo = lambda *_, **__: threading.Event().wait() if os.getpid() == parent else []
RESOLVER.look_up("dead.test", 1)
if os.fork():
    assert os.wait()[1] == 0
else:
    RESOLVER.look_up("dead.test", 1).result(10)
"""


@pytest.mark.slow
def test_a_lookup_that_hangs_holds_up_neither_a_forked_process_nor_the_exit():
    """The child looks the name up by itself."""
    subprocess.run([sys.executable, "-c", FORKS], check=True, timeout=60)
