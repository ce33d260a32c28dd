"""Simulations whose clients confirm their own reads, as a blocking client does on its spare connections."""

from collections import Counter
from functools import partial
from unittest import mock

from msgspec.structs import replace

from octopii.client.core import witnesses
from octopii.client.core.witnesses import WitnessCheck
from octopii.raft.leader import has_active_quorum
from octopii.sim import Simulation, simulation
from octopii.sim.nemesis.faults import KINDS
from octopii.sim.world.client import ClientCall, SimulatedClient, Stream
from octopii.wire.requests import Consistency, Failure, ListWitnesses, Query, QueryReply, StoreQuery

PATIENCE_SECONDS = 0.03


class Link:
    """A connection to one process of a node. It delivers nothing once that process has ended."""

    def __init__(self, client, node, on_reply):
        self._node, self._incarnation = node, node.incarnation
        self._origin = client.name, node.id, client.world.steps
        self._requests, replies = Stream(client.world), Stream(client.world)
        node.reply_to[self._origin] = lambda reply: replies.carry(partial(on_reply, reply))
        node.on_end[self._origin] = lambda: None

    def send(self, request):
        def arrive():
            if self._node.up and self._node.incarnation == self._incarnation:
                self._node.take_request(self._origin, request)

        self._requests.carry(arrive)


class WitnessingClient(SimulatedClient):
    """It follows no hint, so it stays with a deposed leader for as long as `WitnessCheck` allows."""

    def __init__(self, events, *arguments, **options):
        super().__init__(*arguments, **options)
        self._events = events
        self._check = WitnessCheck()
        self._leader, self._witnesses = None, []
        self._request_id = 0
        self._finish_read = self._reply = None

    def query(self, consistency=Consistency.LINEARIZABLE, *, command=b"", for_store=False, timeout=10.0):
        is_free = self._finish_read is None
        if is_free and self._check.seated is None and self.world.now >= self._check.search_at:
            self._search()
        if not is_free or self._check.seated is None or consistency is not Consistency.LINEARIZABLE:
            return super().query(consistency, command=command, for_store=for_store, timeout=timeout)

        self._request_id += 1
        kind = StoreQuery if for_store else Query
        witnessed, question = self._check.begin(
            kind(request_id=self._request_id, consistency=consistency, commands=[command])
        )
        for link in self._witnesses:
            link.send(question)
        self._leader.send(witnessed)

        call = ClientCall([command], self.world.now, consistency)
        self.calls.append(call)
        self._reply = None
        self._finish_read = finish = partial(self._end_read, call, for_store, self.world.now + timeout)
        self.world.at(PATIENCE_SECONDS, lambda: self._finish_read is finish and finish())
        return call

    def _search(self):
        self._check.begin_search(self.world.now)
        if leaders := [node for node in self.world.nodes.values() if node.up and node.replica.leadership.is_leader]:
            node = self.world.rng.choice(leaders)
            Link(self, node, partial(self._seat, node)).send(ListWitnesses(0))

    def _seat(self, leader, listed):
        if self._finish_read is not None or not leader.up:
            return
        running = [node for node in self.world.nodes.values() if node.up]
        found = [
            node
            for node in running
            if node.replica.cluster.peers.hello().incarnation == listed.incarnations.get(node.id)
        ]
        chosen = self.world.rng.sample(found, min(listed.needed, len(found)))
        self._leader = Link(self, leader, self._on_leader_reply)
        self._witnesses = [Link(self, node, partial(self._on_witness_reply, node.id)) for node in chosen]
        self._check.seat(listed, [node.id for node in chosen])

    def _on_leader_reply(self, reply):
        if isinstance(reply, QueryReply | Failure) and reply.request_id == self._request_id:
            self._reply = reply
            self._maybe_finish()

    def _on_witness_reply(self, node_id, reply):
        self._check.on_reply(node_id, reply)
        self._maybe_finish()

    def _maybe_finish(self):
        if self._finish_read is not None and self._reply is not None and not self._check.awaited:
            self._finish_read()

    def _end_read(self, call, for_store, deadline):
        self._finish_read = None
        has_result = isinstance(self._reply, QueryReply) and self._reply.results
        is_confirmed = self._check.finish(leader_seconds=self.world.now - call.started_at, further_seconds=0.0)
        if has_result and is_confirmed:
            self._events["confirmed"] += 1
            self._by_id[-1] = call
            self._finish(-1, result=self._reply.results)
            return
        self._events["dropped" if has_result else "refused"] += 1
        if not has_result:
            self._check.dismiss()
        call.id = self.protocol.query(
            call.commands, consistency=call.consistency, deadline=deadline, for_store=for_store
        )
        self._by_id[call.id] = call
        self.pump()


def silence_links(cluster, fault):
    """Cut the leader off, but keep its connections. Without them, it would refuse its witnesses."""
    if (leader := cluster.leader) is not None:
        for peer in cluster.nodes.keys() - {leader.id}:
            cluster.world.network.stall(leader.id, peer, fault.lasts)
            cluster.world.network.stall(peer, leader.id, fault.lasts)
    return lambda: None


class WitnessedSimulation(Simulation):
    """`events` counts what has become of the reads with witnesses."""

    def __init__(self, **options):
        """The first fault of each round cuts the leader off, while its clients still reach it."""
        super().__init__(**options)
        first = {each.round: each for each in reversed(self.plan.faults)}.values()
        faults = [replace(each, kind="silent links", lasts=2.0) if each in first else each for each in self.plan.faults]
        self.plan = replace(self.plan, faults=faults)

    def _step_down_late(self, state):
        """A leader that is cut off usually steps down before another has committed. No read may depend on that."""
        return has_active_quorum(state) or state.config.rng.random() < 0.8

    def run(self):
        self.events = Counter()
        with (
            mock.patch.object(simulation, "SimulatedClient", partial(WitnessingClient, self.events)),
            mock.patch("octopii.raft.leader.has_active_quorum", self._step_down_late),
            mock.patch.dict(KINDS, {"silent links": silence_links}),
            mock.patch.multiple(witnesses, MIN_RETRY_SECONDS=0.05, MAX_RETRY_SECONDS=0.1),
        ):
            return super().run()
