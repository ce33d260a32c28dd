"""Simulated clusters for tests, and the checks at the end of each test."""

from collections.abc import Callable
from typing import cast

from octopii import sim
from octopii.config import Config
from octopii.errors import LogFull, NotApplied, OutcomeUnknown
from octopii.sim import ClientCall, SimulatedClient, World
from octopii.sim.nemesis.cluster import node_config
from octopii.wire.requests import Consistency, Reply, Request
from tests.replica.journal import Journal, Ledger

KIB = 1024

MachineMaker = Callable[[Ledger], Journal]


class Node(sim.SimulatedNode):
    """A simulated node whose state machine is a `Journal`. It may fail to start only because its disk is full."""

    def __init__(self, cluster: "Cluster", config: Config) -> None:
        super().__init__(cluster.world, config, state_machine=lambda: cluster.state_machine(cluster.ledger))

    @property
    def state_machine(self) -> Journal:
        """Its state machine."""
        assert isinstance(self.applier.state_machine, Journal)
        return self.applier.state_machine

    def start(self) -> None:
        """Start the node."""
        super().start()
        error = self.start_error
        if error is not None and not (isinstance(error, LogFull | OSError) and self.vfs.faults.capacity is not None):
            raise error

    def stop(self) -> None:
        """Shut the node down gracefully, and wait for it."""
        super().stop()
        self.world.run_until(lambda: not self.up, what=f"node {self.id} has stopped")

    def stop_without_snapshot(self) -> None:
        """Stop as if no time was left for the snapshot, so that the next start replays the log."""
        self.replica.snapshots.snapshotter.begin_at_stop = lambda: False
        self.stop()


class Cluster:
    """A world with nodes 1 to `members`."""

    def __init__(
        self,
        seed: int,
        *,
        members: int = 3,
        state_machine: MachineMaker = Journal,
        start: bool = True,
        **changes: object,
    ) -> None:
        self.world = World(seed)
        self.ledger = Ledger()
        self.members = members
        self.state_machine = state_machine
        self.changes = changes
        for node_id in range(1, members + 1):
            Node(self, node_config(node_id, members, **changes))
        self.clients: list[SimulatedClient] = []
        self._named = 0
        if start:
            self.start()

    @property
    def nodes(self) -> dict[int, Node]:
        """All nodes by id."""
        return cast(dict[int, Node], self.world.nodes)

    def start(self) -> None:
        """Start all nodes, and wait until the cluster accepts calls."""
        for node in self.nodes.values():
            node.start()
        self.world.run_until(self.is_complete, what="the cluster is founded and complete")

    def is_complete(self) -> bool:
        """Whether there is a leader, and every node has applied a membership with all initial members."""
        wanted = set(range(1, self.members + 1))
        return self.leader is not None and all(
            node.up
            and set(node.replica.raft.conf_state.voters) == wanted
            and not node.replica.raft.conf_state.voters_outgoing
            for node in self.nodes.values()
        )

    @property
    def leader(self) -> Node | None:
        """The running leader with the highest term."""
        leaders = [node for node in self.nodes.values() if node.up and node.replica.leadership.is_leader]
        return max(leaders, key=lambda node: node.replica.raft.term, default=None)

    def wait_for_leader(self, *, among: tuple[int, ...] = ()) -> Node:
        """Wait for a leader, optionally one of `among`."""

        def found() -> bool:
            leader = self.leader
            return leader is not None and (not among or leader.id in among)

        self.world.run_until(found, what="there is a leader")
        assert self.leader is not None
        return self.leader

    @property
    def followers(self) -> list[Node]:
        """The running nodes except for the leader."""
        return [node for node in self.nodes.values() if node.up and node is not self.leader]

    def client(self, *, at: int | None = None, **options: object) -> SimulatedClient:
        """Return a new client for one node or for all."""
        addresses = [self.nodes[at].address] if at is not None else None
        name = f"client-{len(self.clients)}"
        client = SimulatedClient(self.world, name, addresses=addresses, **options)  # type: ignore[arg-type]
        self.clients.append(client)
        return client

    def name(self) -> bytes:
        """Return a name that was not used before."""
        self._named += 1
        return b"name-%d" % self._named

    def write(self, client: SimulatedClient, count: int = 1) -> list[ClientCall]:
        """Append names, and wait for the results."""
        asked = [client.propose(self.name()) for _ in range(count)]
        self.wait(*asked)
        for each in asked:
            assert each.error is None, repr(each.error)
        return asked

    def wait(self, *asked: ClientCall, limit: float = 60.0) -> None:
        """Wait until these calls have ended."""
        self.world.run_until(lambda: all(each.done for each in asked), limit=limit, what="the calls have ended")

    def request(self, node: Node, request: Request) -> list[Reply]:
        """Send a request to one node. Its replies are added to the returned list."""
        replies: list[Reply] = []
        self._named += 1
        origin = ("direct", self._named)
        node.reply_to[origin] = replies.append
        node.take_request(origin, request)
        return replies

    def reply(self, node: Node, request: Request) -> Reply:
        """Send a request to one node, and wait for its reply."""
        replies = self.request(node, request)
        self.world.run_until(lambda: bool(replies), what=f"node {node.id} replies to {request}")
        return replies[0]

    def applied(self, *nodes: Node) -> bool:
        """Whether these nodes, or all running ones, have applied everything that the leader has committed."""
        leader = self.leader
        if leader is None:
            return False
        goal = leader.replica.raft.committed
        return all(node.applier.state.index >= goal for node in nodes or self.nodes.values() if node.up)

    def settle(self, *nodes: Node) -> None:
        """Wait until all nodes have applied the same entries."""
        self.world.run_until(lambda: self.applied(*nodes), what="all have applied what is committed")

    def commit_receipts(self) -> None:
        """Wait until the leader has logged its receipts, and all nodes have applied them."""
        leader = self.wait_for_leader()
        self.world.run_until(lambda: not leader.applier.state.receipts.state.open, what="the receipts are committed")
        self.settle()

    # --- the end ------------------------------------------------------------------------------------------------

    def recover(self) -> None:
        """End all faults. Wait until all calls have ended, and all members have applied the same entries."""
        world = self.world
        conditions = world.conditions
        conditions.loss = conditions.duplicate = conditions.reorder = conditions.breaks = 0.0
        conditions.delay, conditions.job_time, conditions.sync_time = (0.0002, 0.002), (0.0, 0.001), (0.0005, 0.002)
        world.network.restore_all_links()
        for node in self.nodes.values():
            node.vfs.faults.capacity = None
            node.wall_offset = 0.0
            node.vfs.faults.before = None
            if node.paused_sync:
                node.stall_disk(False)
            if not node.up:
                assert node.broken is None, repr(node.broken)
                node.start()
        for client in self.clients:
            client.pump()
        world.run_until(
            lambda: all(asked.done for client in self.clients for asked in client.calls),
            limit=120.0,
            what="all calls have ended",
        )
        self.wait_for_leader()
        last = SimulatedClient(world, "last", addresses=[self.leader.address] if self.leader else None)
        self.clients.append(last)
        end = last.propose(self.name(), timeout=100.0)
        self.wait(end, limit=100.0)
        assert end.error is None, repr(end.error)
        world.run_until(lambda: self.applied(*self.present), limit=60.0, what="all members have applied all")

    @property
    def present(self) -> list[Node]:
        """Return the nodes of all members."""
        leader = self.wait_for_leader()
        conf = leader.replica.raft.conf_state
        return [self.nodes[node_id] for node_id in sorted({*conf.voters, *conf.learners})]

    def check(self) -> None:
        """Check that every call had the effect in its outcome, and that all members have the same state."""
        present = self.present
        goal = max(node.applier.state.index for node in present)
        self.world.run_until(
            lambda: all(node.applier.state.index >= goal for node in present), what="all are at one index"
        )
        first = present[0]
        for node in present[1:]:
            if node.applier.state.index == first.applier.state.index:
                assert node.state_machine.state == first.state_machine.state, f"nodes {first.id} and {node.id} differ"
                assert node.applier.state.sessions.capture() == first.applier.state.sessions.capture()
                assert node.applier.state.members == first.applier.state.members
                assert node.applier.state.conf_state == first.applier.state.conf_state
                assert node.applier.state.time == first.applier.state.time
        names = first.state_machine.state.names
        counts: dict[bytes, int] = {}
        for name in names:
            counts[name] = counts.get(name, 0) + 1
        acknowledged, absent, unknown = outcomes(self.clients)
        for name in acknowledged:
            assert counts.get(name) == 1, f"{name!r} was acknowledged and applied {counts.get(name, 0)} times"
        for name in absent:
            assert name not in counts, f"{name!r} was 'not applied' and is there"
        for name in unknown:
            assert counts.get(name, 0) <= 1, f"{name!r} was applied {counts[name]} times"
        self._check_results(names)
        self._check_queries(names)

    def _check_results(self, names: list[bytes]) -> None:
        """Check that each result is the position of the name."""
        for client in self.clients:
            for asked in client.calls:
                if asked.consistency is None and asked.commands and isinstance(asked.result, list):
                    for name, result in zip(asked.commands, asked.result, strict=True):
                        told = result if isinstance(result, bytes) else b"0"
                        assert told == b"0" or names[int(told) - 1] == name, f"{name!r} was told {told!r}"

    def _check_queries(self, names: list[bytes]) -> None:
        """Check that queries saw all earlier acknowledged commands, and none that was sent after their result."""
        calls = [asked for client in self.clients for asked in client.calls]
        asked_at = {name: asked.started_at for asked in calls if asked.consistency is None for name in asked.commands}
        position = {name: place for place, name in enumerate(names, start=1)}
        known = sorted(
            (asked.ended_at, position[name])
            for asked in calls
            if asked.result is not None and asked.consistency is None
            for name in asked.commands
            if name in position
        )
        for query in calls:
            if query.consistency is None or not isinstance(query.result, list):
                continue
            (result,) = query.result
            assert isinstance(result, bytes)
            seen = int(result)
            latest = max((asked_at[name] for name in names[:seen]), default=0.0)
            assert latest <= query.ended_at, f"a query saw {seen} names, one of which was asked for later"
            if query.consistency is not Consistency.STALE:
                needed = max((place for ended, place in known if ended < query.started_at), default=0)
                assert seen >= needed, f"a {query.consistency.name} query saw {seen} names of {needed} acknowledged"


def is_not_applied(asked: ClientCall) -> bool:
    """Whether the error means that the call was not applied and never will be."""
    return isinstance(asked.error, NotApplied)


def outcomes(clients: list[SimulatedClient]) -> tuple[set[bytes], set[bytes], set[bytes]]:
    """Return the names that were acknowledged, those that were not applied, and those with an unknown outcome."""
    acknowledged: set[bytes] = set()
    absent: set[bytes] = set()
    unknown: set[bytes] = set()
    for client in clients:
        for asked in client.calls:
            if asked.consistency is not None or not asked.commands:
                continue
            if isinstance(asked.result, list):
                for name, result in zip(asked.commands, asked.result, strict=True):
                    (acknowledged if isinstance(result, bytes) else absent).add(name)  # or it was rejected
            elif isinstance(asked.error, NotApplied):
                absent.update(asked.commands)
            else:
                assert asked.error is None or isinstance(asked.error, OutcomeUnknown), repr(asked.error)
                unknown.update(asked.commands)
    return acknowledged, absent, unknown
