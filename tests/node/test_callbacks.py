"""What the user's code does wrong stays on its node."""

import asyncio
import threading
from pathlib import Path

import pytest

from octopii import ApplyFailed
from octopii.machines import KvStateMachine
from tests.node.cluster import TIMEOUT, running
from tests.support.waiting import eventually, until


class Rude(KvStateMachine):
    """A state machine that exits in `query`, and waits in `apply` on nodes that were told to."""

    def __init__(self) -> None:
        super().__init__()
        self.resumes: threading.Event | None = None

    def query(self, command: bytes) -> bytes:
        """Run a query, or exit."""
        if command == b"EXIT":
            raise SystemExit(3)
        if command == b"INTERRUPT":
            raise KeyboardInterrupt
        return super().query(command)

    def apply(self, command: bytes) -> bytes:
        """Apply a command, or wait first."""
        if command == b"SET wait yes" and self.resumes is not None:
            self.resumes.wait(TIMEOUT)
        return super().apply(command)


def test_an_exit_in_a_query_ends_no_node(tmp_path: Path) -> None:
    """The caller gets the exception as `ApplyFailed`."""

    async def play() -> None:
        async with running(tmp_path, state_machine=Rude) as cluster:
            for node in cluster.nodes.values():
                for command in (b"EXIT", b"INTERRUPT"):
                    with pytest.raises(ApplyFailed, match=r"SystemExit|KeyboardInterrupt"):
                        await node.query(command, consistency="stale", timeout=TIMEOUT)
                assert node.failure is None
            assert await (await cluster.leader()).propose(b"SET a 1", timeout=TIMEOUT) == b"OK"

    asyncio.run(play())


def test_a_leader_whose_apply_hangs_is_replaced(tmp_path: Path) -> None:
    """Its status names the line where it hangs. Writes continue on the other nodes, and later on this one."""

    async def play() -> None:
        async with running(tmp_path, state_machine=Rude) as cluster:
            old = await cluster.leader()
            machine = cluster.machines[old.id]
            assert isinstance(machine, Rude)
            machine.resumes = threading.Event()
            try:
                others = [node for node in cluster.nodes.values() if node is not old]
                hanging = asyncio.ensure_future(others[0].propose(b"SET wait yes", timeout=TIMEOUT))
                await until(lambda: "stalled" in old.status["warnings"], "the hang is reported")
                assert "apply (" in old.status["warnings"]["stalled"]
                assert "test_callbacks.py:" in old.status["warnings"]["stalled"]
                await until(lambda: any(node.is_leader for node in others), "another leader")
                assert await hanging == b"OK"
                assert await others[0].propose(b"SET after yes", timeout=TIMEOUT) == b"OK"
            finally:
                machine.resumes.set()

            async def has_caught_up() -> bool:
                return await old.query(b"GET after", consistency="stale", timeout=TIMEOUT) == b"yes"

            await eventually(has_caught_up, "the node applies again")
            await until(lambda: "stalled" not in old.status["warnings"], "the warning ends")

    asyncio.run(play())
