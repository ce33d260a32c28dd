"""A simulated cluster of three replicas of any state machine, with a client."""

import random
from collections.abc import Callable

from octopii.sim import ClientCall, SimulatedClient, SimulatedNode, World
from octopii.sim.nemesis.cluster import node_config
from octopii.state_machine import StateMachine
from octopii.wire.entries import CommandErrorResult


class ThreeReplicas:
    """A simulated cluster of one state machine, with a client."""

    def __init__(self, factory: Callable[[], StateMachine], *, seed: int = 1, compact_interval: float = 600.0) -> None:
        self.world = World(seed)
        settings = {
            "compact_interval": compact_interval,
            "snapshot_every_entries": 20,
            "log_keep_entries": 5,
            "snapshot_lag_threshold": 10,
        }
        self.nodes = [
            SimulatedNode(self.world, node_config(node_id, 3, **settings), state_machine=factory)
            for node_id in (1, 2, 3)
        ]
        for node in self.nodes:
            node.start()
        self.client = SimulatedClient(self.world, "client")

    def wait_for_result(self, asked: ClientCall) -> bytes | None:
        """Wait for a call and return its result, or None if it was rejected."""
        self.world.run_until(lambda: asked.done, what=f"{asked.commands} is answered")
        assert asked.error is None
        assert isinstance(asked.result, list)
        (result,) = asked.result
        assert isinstance(result, bytes | CommandErrorResult)
        return result if isinstance(result, bytes) else None

    def crash_one(self, rng: random.Random) -> None:
        """Wait until all nodes run, and crash one of them. It restarts soon."""
        node = rng.choice(self.nodes)
        self.world.run_until(lambda: all(each.up for each in self.nodes), what="all are up")
        node.crash()
        self.world.at(rng.uniform(0.1, 1.0), node.start)

    def wait_until_equal(self) -> None:
        """Wait until all nodes have applied the same entries."""

        def same() -> bool:
            return all(node.up for node in self.nodes) and len({node.applier.state.index for node in self.nodes}) == 1

        self.world.run(2.0)
        self.world.run_until(same, what="all have applied the same")

    def propose(self, command: bytes) -> bytes | None:
        """Propose a command and return its result."""
        return self.wait_for_result(self.client.propose(command, timeout=60.0))

    def restart(self, node: SimulatedNode, factory: Callable[[], StateMachine]) -> None:
        """Shut a node down gracefully, and start it with another program."""
        node.stop()
        self.world.run_until(lambda: not node.up, what=f"node {node.id} has stopped")
        node.state_machine_factory = factory
        node.start()
