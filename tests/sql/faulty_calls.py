"""Lets chosen calls of SQL connections fail on their way to a real node, or on their way back."""

import asyncio
import enum

import pytest

from octopii import BlockingClient, Client
from octopii.errors import CallTimeout, NoLeader
from octopii.sql.client import channel


class Fault(enum.Enum):
    """What happens to one call."""

    REFUSED = enum.auto()
    REQUEST_LOST = enum.auto()
    REPLY_LOST = enum.auto()
    CANCELLED_BEFORE = enum.auto()
    CANCELLED_AFTER = enum.auto()


class Faults:
    """`choose` returns the fault of the next call, or None. The calls that take and free the turn are left alone."""

    def __init__(self):
        self.choose = lambda: None
        self.count = 0
        """The number of faults that have taken effect."""

    def fail_next(self, *faults):
        """Give the next calls these faults, and let all later calls succeed."""
        remaining = iter(faults)
        self.choose = lambda: next(remaining, None)

    def fail_all(self, fault):
        """Give all calls this fault; None ends that."""
        self.choose = lambda: fault

    async def send(self, call):
        fault = self.choose()
        if fault is None:
            return await call()
        self.count += 1
        if fault is Fault.REFUSED:
            raise NoLeader("no leader")
        if fault in (Fault.REPLY_LOST, Fault.CANCELLED_AFTER):
            await call()
        raise CallTimeout("timed out") if fault in (Fault.REQUEST_LOST, Fault.REPLY_LOST) else asyncio.CancelledError


@pytest.fixture
def faults(monkeypatch):
    """Reaches the statements and commits of all connections. On a blocking one, a cancellation stands for Ctrl-C."""
    faults = Faults()
    query_alone = channel.query_alone
    monkeypatch.setattr(channel, "query_alone", lambda *arguments: faults.send(lambda: query_alone(*arguments)))

    def patch(client_class):
        begin_one = client_class._begin_one

        def begin_with_fault(client, kind, *arguments):
            if kind is not None:
                return begin_one(client, kind, *arguments)
            return faults.send(lambda: begin_one(client, kind, *arguments))

        monkeypatch.setattr(client_class, "_begin_one", begin_with_fault)

    patch(Client)
    patch(BlockingClient)
    return faults
