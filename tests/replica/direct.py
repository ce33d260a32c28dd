"""Replicas in one process with a real disk, without a network, a clock or threads, as fast as possible.

Messages arrive at once, and syncs and work items finish before the next step. Time advances only with `tick`. This is
for tests with many calls or many bytes, and without faults.
"""

import random
import time
from pathlib import Path

from octopii.config import Config
from octopii.program import describe_program
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import CapturedSnapshot, Work
from octopii.replica.core.actions import Actions
from octopii.replica.disk.data_directory import DataDirectory
from octopii.replica.replica import Replica
from octopii.state_machine import StateMachine
from octopii.walrus.filesystem import RealFileSystem
from octopii.wire.entries import CommandBatch
from octopii.wire.requests import OpenSessionReply, OpenSessionRequest, Propose, ProposeReply, Reply
from tests.replica.parts import idle_connections

ORIGIN = "the test"


class DirectNode:
    """One replica with its applier."""

    def __init__(self, config: Config, state_machine: StateMachine, *, renamed_from: str = "") -> None:
        self.id = config.node_id
        self.applier = Applier(state_machine, timer=time.perf_counter)
        directory = DataDirectory(
            config,
            vfs=RealFileSystem(),
            storage_id=config.node_id.to_bytes(16, "big"),
            program=describe_program(state_machine, renamed_from=renamed_from),
        )
        self.applier.state.gate.local = directory.local_program
        self.replica = Replica(
            config, directory, idle_connections(), rng=random.Random(config.node_id), secret=b"secret", now=0.0, wall=0
        )
        self.replies: list[Reply] = []


class Direct:
    """A cluster of such nodes. `machine` creates the state machine of each."""

    def __init__(self, directory: Path, machines: list[StateMachine], **settings: object) -> None:
        members = range(1, len(machines) + 1)
        self.now = 0.0
        self.nodes: dict[int, DirectNode] = {}
        for node_id, state_machine in zip(members, machines, strict=True):
            config = Config(
                node_id=node_id,
                bind_addr=f"127.0.0.1:{5000 + node_id}",
                peers={other: f"127.0.0.1:{5000 + other}" for other in members if other != node_id},
                data_dir=str(directory / f"node-{node_id}"),
                is_initial_leader=node_id == 1,
                disk_low_water_bytes=0,
                **settings,  # type: ignore[arg-type]
            )
            self.nodes[node_id] = DirectNode(config, state_machine)
        self.cut_off: set[int] = set()
        for one in members:
            for other in range(one + 1, len(machines) + 1):
                self.connect(one, other)
        while not self.is_complete:
            self.tick()
        self.session = self._open_session()
        self._next = 0

    @property
    def leader(self) -> DirectNode | None:
        """The leader."""
        return next((node for node in self.nodes.values() if node.replica.leadership.is_leader), None)

    @property
    def is_complete(self) -> bool:
        """Whether all nodes are voters, and the leader accepts calls."""
        leader = self.leader
        if leader is None or leader.replica.deploy.naming.is_awaited:
            return False
        return len(leader.replica.raft.conf_state.voters) == len(self.nodes)

    def connect(self, one: int, other: int) -> None:
        """Connect two nodes."""
        first, second = self.nodes[one].replica, self.nodes[other].replica
        first_hello, second_hello = first.cluster.peers.hello(), second.cluster.peers.hello()
        first.on_outbound_connected(second_hello)
        second.on_outbound_connected(first_hello)

    def cut(self, node_id: int) -> None:
        """Disconnect a node from all others."""
        self.cut_off.add(node_id)
        for other in self.nodes:
            if other != node_id:
                self.nodes[other].replica.on_outbound_disconnected(node_id)
                self.nodes[node_id].replica.on_outbound_disconnected(other)

    def join(self, node_id: int) -> None:
        """Connect a node again."""
        self.cut_off.discard(node_id)
        for other in self.nodes:
            if other != node_id:
                self.connect(node_id, other)

    # --- work ---------------------------------------------------------------------------------------------------

    def tick(self) -> None:
        """Advance the time by one heartbeat interval."""
        self.now += 0.1
        for node in self.nodes.values():
            node.replica.tick(self.now, int(self.now * 1e9))
        self.settle()

    def settle(self) -> None:
        """Run until no node has anything to do."""
        busy = True
        while busy:
            busy = False
            for node in self.nodes.values():
                while work := node.replica.poll():
                    busy = True
                    self._carry_out(node, work)

    def _carry_out(self, node: DirectNode, actions: Actions) -> None:
        node.replies += [reply for _, reply in actions.replies]
        for peer, outputs in actions.messages.items():
            if node.id not in self.cut_off and peer not in self.cut_off:
                for output in outputs:
                    self.nodes[peer].replica.receive(node.id, output)
        if actions.sync is not None:
            actions.sync.run()
            node.replica.on_sync_done(actions.sync)
        for work in actions.work:
            self._run(node, work)

    @staticmethod
    def _run(node: DirectNode, work: Work) -> None:
        result = node.applier.run(work)
        if isinstance(result, CapturedSnapshot):
            node.replica.on_work_done(node.replica.directory.snapshots.write(result))
        else:
            node.replica.on_work_done(result)

    # --- calls --------------------------------------------------------------------------------------------------

    def _open_session(self) -> int:
        leader = self.leader
        assert leader is not None
        leader.replica.request(ORIGIN, OpenSessionRequest(request_id=0, nonce=b"n" * 16, ttl_ns=1 << 60))
        self.settle()
        (reply,) = leader.replies
        leader.replies.clear()
        assert isinstance(reply, OpenSessionReply)
        return reply.session

    def propose(self, commands: list[bytes]) -> list[object]:
        """Propose commands as one batch, and return their results."""
        leader = self.leader
        assert leader is not None
        group = CommandBatch(session=self.session, base_sequence=self._next, acked=self._next, commands=commands)
        self._next += len(commands)
        leader.replica.request(ORIGIN, Propose(self._next, group))
        self.settle()
        (reply,) = leader.replies
        leader.replies.clear()
        assert isinstance(reply, ProposeReply), reply
        return [*reply.results]

    def close(self) -> None:
        """Close all nodes."""
        for node in self.nodes.values():
            node.replica.close()
