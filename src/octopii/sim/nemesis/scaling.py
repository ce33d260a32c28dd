"""A cluster whose nodes are started with a member list, and an operator who works like a StatefulSet's controller.

The operator never names an id for a new node, and does nothing about a lost disk. Besides the invariants of every run:

- A voter is only removed if the operator asked for it, or if its disk was lost.
- A name that the operator has removed, or never listed, does not become a member.
- In the quiet phase, the listed names become the voters, and nobody else is a member.
"""

from collections.abc import Callable

from octopii.replica.cluster.admission import unused_id
from octopii.sim.checks.invariants import Violation
from octopii.sim.filesystem import MemoryFileSystem, survive_all
from octopii.sim.nemesis.cluster import MAX_VOTERS, RETRY_DELAY, Cluster, OperatorTask, node_config
from octopii.sim.nemesis.network_faults import SKIPPED, EndFault, no_end
from octopii.sim.nemesis.plan import Fault
from octopii.sim.world.listed_node import ListedNode
from octopii.sim.world.node import SimulatedNode
from octopii.wire.requests import ChangeMembership, MemberChange, MemberOperation

STRANGER = "127.0.0.1:6000"
"""A node of another cluster, whose list has a wrong address."""


def member_names(count: int) -> list[str]:
    """Return the member list of a simulated cluster."""
    return [f"127.0.0.1:{5001 + ordinal}" for ordinal in range(count)]


class ListedCluster(Cluster):
    """See the module's docstring. `names` is the current list; running nodes may have an earlier one."""

    def build_all(self) -> None:
        """Create the first members, with empty disks."""
        self.names: list[str] = member_names(self.plan.members)
        self.by_name: dict[str, ListedNode] = {name: self.build(name, self.names) for name in self.names}
        self.kept_disks: dict[str, MemoryFileSystem] = {}  # of names that were removed
        self.unwanted: set[str] = {STRANGER}
        self.protected: dict[int, str] = {}  # the voters that have to stay, with their names

    def build(self, name: str, names: list[str]) -> ListedNode:
        """Create a node with an empty disk."""
        config = node_config(names.index(name) + 1, 0, **self.plan.settings)
        config = config.replace(members=names, bind_addr=name, is_initial_leader=False)
        node = ListedNode(self.world, config, state_machine=self.state_machine_factories[0])
        node.release = self.release
        return node

    def launch(self, node: ListedNode) -> None:
        """Start a node that is down."""
        self.restart(node, node.incarnation)

    def set_names(self, names: list[str]) -> None:
        """Change the list with which the nodes start from now on."""
        self.names = names
        for name in names:
            if name in self.by_name:
                self.by_name[name].config = self.by_name[name].config.replace(members=names)

    def member_names(self) -> dict[int, str]:
        """The names of the members, as seen by the leader. Empty if there is no leader."""
        members = self.leader.replica.membership.members.by_id if self.leader is not None else {}
        return {node_id: member.address for node_id, member in members.items()}

    @property
    def is_settled(self) -> bool:
        """Whether the listed nodes are the voters and the only members, and all know it."""
        nodes = [self.by_name[name] for name in self.names]
        ids = sorted(node.id for node in nodes)
        return self.members() == ids and all(
            node.up
            and sorted(node.replica.raft.conf_state.voters) == ids
            and not node.replica.raft.conf_state.voters_outgoing
            and not node.replica.membership.has_unsaved
            for node in nodes
        )

    def supervise(self, node: SimulatedNode) -> None:
        """Check the members that a node knows. A removed node keeps running."""
        replica = node.replica
        if not replica.availability.was_removed:
            super().supervise(node)
        members = replica.membership.members
        for node_id in sorted(self.protected.keys() & members.removed):
            detail = f"node {node_id}, {self.protected[node_id]}, was removed although it has its disk"
            raise Violation("no eviction", detail, node=node_id)
        if node is not self.leader:
            return
        for node_id, member in members.by_id.items():
            if member.address in self.unwanted and node_id not in self._gone():
                raise Violation("listed members only", f"{member.address} has become node {node_id}", node=node_id)
            holder = self.by_name.get(member.address)
            is_kept = holder is not None and holder.id == node_id and member.address in self.names
            if is_kept and node_id in replica.raft.conf_state.voters and not replica.identity.is_empty:
                self.protected[node_id] = member.address

    def _gone(self) -> set[int]:
        """The ids that any running node knows to be removed. A leader may not have applied that yet."""
        return {each for node in self.nodes.values() if node.up for each in node.replica.membership.members.removed}

    def lose_disk(self, node: ListedNode) -> None:
        """Let a node lose its disk. It starts again by itself."""
        if node.up:
            node.crash()
        self.protected.pop(node.id, None)
        node.wipe()

    def grow(self, count: int, *, keeps_disks: bool, rolls: bool) -> OperatorTask:
        """Start more nodes with a longer list, while the others still have the short one."""
        old, names = self.names, member_names(len(self.names) + count)
        added = names[len(old) :]
        returning = [name for name in added if keeps_disks and name in self.kept_disks]
        self.unwanted -= set(added) - set(returning)
        for name in added:
            node = self.by_name[name] = self.build(name, names)
            if name in returning:
                node.attach(self.kept_disks[name])
            self.kept_disks.pop(name, None)
        self.set_names(names)
        for name in added:
            self.launch(self.by_name[name])
        yield 1.0
        for name in returning:
            self.unwanted.discard(name)
            yield from self.add_seat(name)
        if rolls:
            yield from self.rolling_restart(upgrade=False)

    def add_seat(self, name: str) -> OperatorTask:
        """Do what `octopii member set` does for a new name."""
        while name not in self.member_names().values():
            if self.leader is not None:
                members = self.leader.replica.membership.members
                node_id = unused_id(self.names.index(name) + 1, len(self.names), {*members.by_id, *members.removed})
                seat = MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=node_id, address=name)
                yield ChangeMembership(0, [seat])
            yield RETRY_DELAY

    def shrink(self, count: int, *, lingers: float) -> OperatorTask:
        """Remove the last names. Their nodes run a little longer, with the long list, and their disks are kept."""
        dropped = self.names[-count:]
        self.set_names(self.names[:-count])
        self.protected = {node_id: name for node_id, name in self.protected.items() if name not in dropped}
        for name in dropped:
            node_id = self.by_name[name].id
            while node_id not in self._gone():
                yield ChangeMembership(0, [MemberChange(operation=MemberOperation.REMOVE, node_id=node_id)])
                yield RETRY_DELAY
            self.unwanted.add(name)
        yield lingers
        while not self.is_settled:  # until then, the vote of a removed node may be needed
            yield RETRY_DELAY
        for name in dropped:
            node = self.by_name.pop(name)
            self.retire(node)
            self.kept_disks[name] = node.vfs

    def lose_disk_twice(self, node: ListedNode, delay: float) -> OperatorTask:
        """Lose a disk, and the next one while its node joins."""
        self.lose_disk(node)
        self.launch(node)
        yield delay
        self.lose_disk(node)
        self.launch(node)

    def detach_other_disks(self, survivor: ListedNode, *, delay: float) -> OperatorTask:
        """Start all nodes but one with empty disks, and that one last. Later the others get their disks back."""
        others = [node for node in self.by_name.values() if node is not survivor]
        disks = [node.vfs for node in others]
        self.held_back = survivor
        for node in self.by_name.values():
            if node.up:
                node.crash(survive_all)
        for node in others:
            node.wipe()
            self.launch(node)
        yield delay
        self.held_back = None
        self.launch(survivor)
        yield 2.0
        for node, disk in zip(others, disks, strict=True):
            if node.up:
                node.kill()
            node.attach(disk)
            self.launch(node)


# --- faults -----------------------------------------------------------------------------------------------------

ListedFault = Callable[[ListedCluster, Fault], EndFault]


def _when_settled(begin: ListedFault, *, min_members: int = 1) -> Callable[[Cluster, Fault], EndFault]:
    """Return a fault that is skipped during another change of the members, when it could cost the majority."""

    def fault_if_possible(cluster: Cluster, fault: Fault) -> EndFault:
        assert isinstance(cluster, ListedCluster)
        is_possible = not cluster.running_tasks and len(cluster.names) >= min_members and cluster.is_settled
        return begin(cluster, fault) if is_possible else SKIPPED

    return fault_if_possible


def _choose(cluster: ListedCluster, fault: Fault) -> ListedNode:
    return cluster.by_name[cluster.names[int(fault.pick * len(cluster.names))]]


def _lose_volume(cluster: ListedCluster, fault: Fault) -> EndFault:
    node = _choose(cluster, fault)
    if fault.amount < 0.4:
        cluster.run_task(cluster.lose_disk_twice(node, 0.5 + 5.0 * fault.amount))
    else:
        cluster.lose_disk(node)
    return no_end


def _detach_volumes(cluster: ListedCluster, fault: Fault) -> EndFault:
    cluster.run_task(cluster.detach_other_disks(_choose(cluster, fault), delay=3.0 * fault.amount))
    return no_end


def _grow(cluster: ListedCluster, fault: Fault) -> EndFault:
    count = min(1 + int(2 * fault.pick), MAX_VOTERS - len(cluster.names))
    if not count:
        return SKIPPED
    cluster.run_task(cluster.grow(count, keeps_disks=fault.amount > 0.2, rolls=fault.amount > 0.7))
    return no_end


def _shrink(cluster: ListedCluster, fault: Fault) -> EndFault:
    if len(cluster.nodes) > len(cluster.names):
        return SKIPPED  # an intruder may have a name that is removed, and any empty node with the long list is admitted
    count = min(1 + int(2 * fault.pick), len(cluster.names) - 1)
    cluster.run_task(cluster.shrink(count, lingers=2.0 * fault.amount))
    return no_end


def _intrude(cluster: Cluster, fault: Fault) -> EndFault:
    """An empty node claims the name of a member, or has a member in the list of another cluster."""
    assert isinstance(cluster, ListedCluster)
    name = _choose(cluster, fault).name
    if fault.amount < 0.3 and len(cluster.names) > 1 and len(cluster.voters()) > 1 and not cluster.running_tasks:
        node = cluster.build(STRANGER, [STRANGER, "127.0.0.1:6001", name])
        cluster.run_task(_visit(cluster, node, 1.0))  # as a task, so that the cluster does not shrink to that member
    else:
        cluster.unwanted.discard(name)  # an empty node needs no seat, even under a name that was removed
        node = cluster.build(name, cluster.names)
        node.address = f"127.0.0.1:{7000 + fault.number}"
        cluster.launch(node)
        cluster.world.at(1.0 + fault.lasts, lambda: cluster.retire(node))
    return no_end


def _visit(cluster: ListedCluster, node: ListedNode, seconds: float) -> OperatorTask:
    cluster.launch(node)
    yield seconds
    cluster.retire(node)


SCALING_KINDS: dict[str, Callable[[Cluster, Fault], EndFault]] = {
    "volume lost": _when_settled(_lose_volume, min_members=3),
    "volumes detached": _when_settled(_detach_volumes, min_members=2),
    "list grown": _when_settled(_grow),
    "list shrunk": _when_settled(_shrink, min_members=2),
    "intruder": _intrude,
}
"""The faults for clusters with a member list, by the names that profiles use."""
