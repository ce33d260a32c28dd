"""Runs the scenario files of deploys and receipts on three simulated nodes.

`tests/support/scenarios.py` has the format of the files, and `harness_transcript.py` explains their output.

    cluster PROGRAM [class=CLASS] [prices=P,P,P] [result_checks=VALUE]      start nodes 1 to 3; node 1 leads
    restart N PROGRAM [class=CLASS] price=P     stop N cleanly if it runs, and start it with this program
    stop N                  stop N cleanly
    kill N elect=M          kill N, and lose all that is withheld; M wins the next election
    buy CALLER [at=N]       a command that stores the price of the node that applies it, and returns that price
    read CALLER [at=N]      a linearizable query for the stored prices
    withhold KIND           from now on, keep each `receipt` entry, `switch` entry or `snapshot` in the network
    release KIND            deliver them
    show                    print the status of every node, even if it has not changed

PROGRAM is any word, and stands for the hash of the code. `scenario_programs.py` has the classes; the last one named
stays in use. A caller talks only to node N, or else follows the leader. After each command, the cluster runs until it
is at rest. A withheld entry stays uncommitted, but heartbeats, statuses and receipts outside the log still arrive.

`OCTOPII_REWRITE_SCENARIOS=1 pytest tests/replica/test_scenarios.py` writes what happens now into the files.
"""

import math
from contextlib import closing
from pathlib import Path
from typing import NamedTuple

from octopii import ClientLimits, ConnectionSettings
from octopii.raft import Message, MessageType
from octopii.sim import SimulatedClient
from octopii.testing.scratch import TemporaryDirectories
from octopii.wire.entries import Receipt, SwitchProgram
from octopii.wire.peer_messages import SnapshotOffer
from octopii.wire.peers import NodeMessage
from tests.replica.clusters import Cluster
from tests.replica.deploy.rollouts import start
from tests.replica.harness_transcript import Transcript, items_from_entry
from tests.replica.scenario_programs import CLASSES, Shop, hash_from_name
from tests.support import scenarios

SCENARIOS = Path(__file__).with_name("scenarios")

COMMANDS = ("cluster", "restart", "stop", "kill", "buy", "read", "withhold", "release", "show")

KINDS = {"receipt": Receipt, "switch": SwitchProgram, "snapshot": SnapshotOffer}

NEVER_SECONDS = 3600.0
"""Longer than any scenario, so that no timeout or routine entry appears in a transcript."""

SETTINGS = {
    "rolling_deploys": True,
    "election_timeout": 1.0,
    "call_timeout": NEVER_SECONDS,
    "session_ttl": 10 * NEVER_SECONDS,
    "compact_interval": NEVER_SECONDS,
    "digest_interval": NEVER_SECONDS,
}

LATENCY_SECONDS = (1e-6, 2e-6)
"""Of messages, syncs and work items. It is so short that a timer hardly ever fires between two steps of a call."""

NODE_3_LATENCY_SECONDS = 0.001
"""Added on the way to node 3, so that node 2 wins where both followers would do, as when a leader hands over."""

REST_SECONDS = 2.0
"""Simulated seconds in which a cluster with a leader finishes what a command has caused."""

WITHHELD_SECONDS = 0.25
"""The same once something is withheld. After an election timeout, the leader would log its last decision again."""


class Envelope(NamedTuple):
    source: int
    target: int
    message: NodeMessage


class Scenario:
    """The cluster of one file. Each of `COMMANDS` is a method, and gets the words of its line."""

    def __init__(self, seed: int, directories: TemporaryDirectories) -> None:
        self._cluster = Cluster(seed, start=False, **SETTINGS)
        self._transcript = Transcript(self._cluster)
        self._directories = directories
        self._class = "fields"
        self._candidate = 1  # the only node whose election timeout has an effect
        self._withheld_kinds: set[type] = set()
        self._withheld: list[Envelope] = []

        world = self._cluster.world
        world.conditions.delay = world.conditions.sync_time = world.conditions.job_time = LATENCY_SECONDS
        world.network.slow_down(1, 3, NODE_3_LATENCY_SECONDS)
        self._deliver = world.network.send
        world.network.send = self._on_send

    def execute(self, line: str) -> list[str]:
        """Run a command, and return its output."""
        name, *words = line.split()
        if name not in COMMANDS:
            raise ValueError(f"no command {name!r}")
        arguments = [word for word in words if "=" not in word]
        options = dict(word.split("=") for word in words if "=" in word)
        self._class = options.pop("class", self._class)
        getattr(self, name)(*arguments, **options)
        if name == "withhold":  # it changes nothing yet, and must not use up the time of what is withheld already
            return []
        self._run_to_rest()
        return self._transcript.finish_command()

    # --- commands -----------------------------------------------------------------------------------------------

    def cluster(self, program: str, prices: str = "100,100,100", **settings: str) -> None:
        self._cluster.world.always_precopies = self._class == "tables"  # as if they had 4 MiB
        for node_id, price in zip("123", prices.split(","), strict=True):
            self.restart(node_id, program, price, **settings)

    def restart(self, node_id: str, program: str, price: str, **settings: str) -> None:
        factory = self._directories.provide(CLASSES[self._class](int(price)))
        start(self._cluster, int(node_id), hash_from_name(program), factory, **settings)

    def stop(self, node_id: str) -> None:
        self._cluster.nodes[int(node_id)].stop()

    def kill(self, node_id: str, elect: str) -> None:
        self._cluster.nodes[int(node_id)].kill()
        self._withheld.clear()
        self._withheld_kinds.clear()
        self._candidate = int(elect)

    def buy(self, caller: str, at: str = "") -> None:
        call = self._client(at).propose(Shop.buy.encode(), timeout=NEVER_SECONDS)
        self._transcript.on_call(caller, call, Shop.buy.decode)

    def read(self, caller: str, at: str = "") -> None:
        call = self._client(at).query(command=Shop.listed.encode(), timeout=NEVER_SECONDS)
        self._transcript.on_call(caller, call, Shop.listed.decode)

    def withhold(self, kind: str) -> None:
        self._withheld_kinds.add(KINDS[kind])

    def release(self, kind: str) -> None:
        self._withheld_kinds.remove(KINDS[kind])
        envelopes = self._withheld
        self._withheld = []
        for envelope in envelopes:
            self._route(envelope)

    def show(self) -> None:
        self._transcript.forget_nodes()

    def _client(self, at: str) -> SimulatedClient:
        connection = ConnectionSettings(follow_leader=not at, silence_timeout=math.inf)
        limits = ClientLimits(request_timeout=NEVER_SECONDS, connection=connection)
        return self._cluster.client(at=int(at) if at else None, limits=limits)

    # --- time and network ---------------------------------------------------------------------------------------

    def _run_to_rest(self) -> None:
        world = self._cluster.world
        self._cluster.wait_for_leader()
        end = world.now + REST_SECONDS
        world.run_until(lambda: bool(self._withheld) or world.now >= end)
        world.run(WITHHELD_SECONDS)

    def _on_send(self, source: int, target: int, messages: list[NodeMessage]) -> None:
        for message in messages:
            self._transcript.on_message(source, target, message)
            is_pre_vote = isinstance(message, Message) and message.type is MessageType.PRE_VOTE_REQUEST
            if not is_pre_vote or source == self._candidate:
                self._route(Envelope(source, target, message))

    def _route(self, envelope: Envelope) -> None:
        if self._withheld_kinds & _kinds_in(envelope.message):
            self._withheld.append(envelope)
        else:
            self._deliver(envelope.source, envelope.target, [envelope.message])


def _kinds_in(message: NodeMessage) -> set[type]:
    if isinstance(message, Message):
        return {type(item) for entry in message.entries for item in items_from_entry(entry)}
    return {SnapshotOffer} if isinstance(message, SnapshotOffer) else set()


def replay(path: Path, *, seed: int = 1, rewrite: bool = False) -> str:
    """Run a scenario file with a new cluster, and return the difference to its output, or ""."""
    with closing(TemporaryDirectories()) as directories:
        return scenarios.replay(path, Scenario(seed, directories).execute, rewrite=rewrite)


def scenario_files() -> list[Path]:
    """Return all scenario files by name."""
    return sorted(SCENARIOS.glob("*.txt"))
