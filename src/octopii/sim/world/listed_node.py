"""A simulated node that is started with a member list, and gets its id from the cluster."""

from octopii.config import Config
from octopii.sim.filesystem import MemoryFileSystem
from octopii.sim.world.node import SimulatedNode, StateMachineFactory, World


class ListedNode(SimulatedNode):
    """While its id does not count, the simulator knows it by a number that no member has."""

    def __init__(self, world: World, config: Config, *, state_machine: StateMachineFactory) -> None:
        super().__init__(world, config.replace(node_id=next(world.spare_ids)), state_machine=state_machine)
        self.config = config

    @property
    def name(self) -> str:
        """Its entry in the member list. It is reached at `address`, which differs if it only claims the name."""
        return self.config.effective_advertise_addr

    def wipe(self) -> None:
        """Replace the disk by an empty one."""
        super().wipe()
        self._move(next(self.world.spare_ids))

    def attach(self, disk: MemoryFileSystem) -> None:
        """Replace the disk by one that the node had before."""
        self.wipe()
        self.vfs = disk

    def on_opened(self) -> None:
        """Take the id on the disk, if it counts."""
        self._move(self.replica.config.node_id if self.replica.cluster.peers.has_id else next(self.world.spare_ids))

    def on_polled(self) -> None:
        """Take the id that the cluster has confirmed."""
        if self.replica.cluster.peers.has_id and self.id != self.replica.config.node_id:
            self._move(self.replica.config.node_id)
            self.world.observer.on_start(self)

    def _move(self, node_id: int) -> None:
        nodes = self.world.nodes
        if node_id != self.id:
            self.world.trace.note(self.world.now, self.id, "is known as", f"node {node_id}, {self.name}")
            del nodes[self.id]
            self.id = node_id
            nodes[node_id] = self

    def _tick(self) -> None:
        if self.replica.cluster.joining.needs_restart:
            self.end_process()
            return
        super()._tick()
        if self.up and not self.stopping:
            for address in self.replica.cluster.joining.take_due():
                self.world.network.ask(self, address)
