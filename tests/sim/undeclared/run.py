"""A simulated cluster whose nodes change their behaviour at restarts, without a new name for the program.

In each round, some nodes change while no command shows it. Then priced commands begin, and a fault follows their first
answer closely. Random faults come next, and any restart can change a node again. In the end, the operator follows one
of the remedies of the halt.
"""

import itertools
import random
from collections import Counter

from msgspec.structs import replace

from octopii.errors import ConfigError
from octopii.sim import Workload
from octopii.sim.checks.invariants import Violation
from octopii.sim.nemesis.cluster import Cluster
from octopii.sim.nemesis.faults import KINDS
from octopii.sim.nemesis.network_faults import SKIPPED
from octopii.sim.nemesis.plan import Fault, create_plan
from octopii.sim.traffic.workload import WorkloadClient
from octopii.sim.world.client import STICKY_LIMITS, SimulatedClient
from octopii.sim.world.node import World
from octopii.wire.requests import TransferLeader
from tests.replica.archiving import archives
from tests.sim.undeclared.checks import TableChecker
from tests.sim.undeclared.ledger import Ledger

AIMED_FAULTS = ("leader crash", "isolated leader", "crash of all", "leader stop", "transfer", "snapshot")
RANDOM_FAULTS = (*AIMED_FAULTS, "crash", "kill", "restart", "pause", "split", "cut link", "snapshot sent", "compaction")
REMEDIES = ("undo", "finish", "choose the majority")

PATIENCE_SECONDS = 15.0
"""Simulated seconds for each step of the operator."""


class ChangedLedger(Ledger):
    """The same program on a changed host."""

    def rate(self) -> str:
        return "1"


BEHAVIOURS = Ledger, ChangedLedger


class Bookings(Workload):
    """With `is_silent`, no result of a command shows a difference: only writes and queries do."""

    query_share = 0.4

    def __init__(self, *, is_silent):
        self.priced_share = 0.0
        self._is_silent = is_silent
        self._numbers = itertools.count()

    def command(self, rng):
        return Ledger.add.encode(str(next(self._numbers)), rng.random() < self.priced_share, self._is_silent)

    def query(self, rng):
        return Ledger.last.encode()


class ChangingCluster(Cluster):
    """`versions` has the behaviour of each host. Outside the faults, only the operator starts nodes."""

    def on_stop(self, node):
        assert node.broken is None, node.broken
        if self.has_faults:
            incarnation = node.incarnation
            self.versions[node.id] ^= self.world.rng.random() < 0.3
            self.world.at(self.world.between((0.02, 0.8)), lambda: self.restart(node, incarnation))


def serves(node):
    """Whether a node is ready, and answers from its own state."""
    return node.up and node.replica.availability.refusal is None and not node.replica.status.readiness.missing()


def has_halted(node):
    """Whether a node waits for the operator."""
    return node.up and node.replica.availability.failure is not None


class UndeclaredChanges:
    """One run. `aimed` and `remedy` replace the choices of the seed."""

    def __init__(self, seed, result_checks="receipts", *, rounds=2, aimed=None, remedy=None):
        self._rng = random.Random(f"undeclared {seed}")
        self._rounds = [
            (aimed or self._rng.choice(AIMED_FAULTS), remedy or self._rng.choice(REMEDIES)) for _ in range(rounds)
        ]
        self._numbers = itertools.count()
        self._workload = Bookings(is_silent=seed % 4 == 3)
        self.events = Counter()
        self.checker = TableChecker(result_checks, self.events)
        self.world = World(seed, observer=self.checker)

        plan = create_plan(seed, "calm", members=5 if seed % 5 == 4 else 3)
        settings = {
            "result_checks": result_checks,
            "rolling_deploys": seed % 3 != 2,
            "digest_interval": self._rng.choice((0.3, 10.0)),
        }
        self.cluster = ChangingCluster(self.world, replace(plan, settings=plan.settings | settings), BEHAVIOURS)
        self.checker.cluster = self.cluster
        self._nodes = list(self.cluster.nodes.values())
        self._callers = [self._create_caller(node) for node in self._nodes]

    def _create_caller(self, node):
        client = SimulatedClient(self.world, f"client-of-{node.id}", addresses=[node.address], limits=STICKY_LIMITS)
        rng = random.Random(self._rng.random())
        return WorkloadClient(self.world, node.id, client, workload=self._workload, pause=0.1, rng=rng, timeouts=(0.5,))

    def run(self):
        """Return how often each event has happened. Raises `Violation`."""
        self.cluster.start()
        self._wait(lambda: len(self.cluster.voters()) == len(self._nodes), "all members to join")
        self._check_all_serve()
        for caller in self._callers:
            caller.begin()
        for aimed, remedy in self._rounds:
            self._change_hosts()
            self._run_faults(aimed)
            self._repair(remedy)
            self._check_all_serve()
        for caller in self._callers:
            caller.end()
        self._check_no_flag_is_needed()
        return self.events

    # --- faults ---------------------------------------------------------------------------------------------------

    def _change_hosts(self):
        followers = [node for node in self._nodes if node is not self.cluster.leader]
        some = self._rng.sample(self._nodes, self._rng.randint(1, len(self._nodes)))
        for node in self._rng.choice((followers, followers, some)):
            self.cluster.versions[node.id] ^= 1
            self._restart([node], kills=self._rng.random() < 0.3)
            self._wait_for_decision([node])

    def _run_faults(self, aimed):
        rng = self._rng

        def strike():
            self.checker.on_new_rates = lambda: None
            delay = rng.choice((0.0, 0.01, 0.1)) * rng.random()
            if aimed == "isolated leader" and delay < 0.005:
                self._inject(aimed)  # the answer gets out, but no message of the same step
            else:
                self.world.at(delay, lambda: self._inject(aimed))

        self.world.run(0.4)  # the callers connect again
        self.cluster.has_faults = True
        self.checker.on_new_rates = strike
        self._workload.priced_share = 0.5
        for number in range(rng.randint(2, 12)):  # calls at all nodes meet the first difference
            for caller in self._callers:
                self.world.at(0.003 * number, lambda caller=caller: caller.call(timeout=0.5))
        for _ in range(rng.randint(1, 5)):
            self.world.run(rng.uniform(0.05, 0.8))
            if self.cluster.running:
                node = rng.choice(self.cluster.running)
                self.checker.restore(node, rng.choice(BEHAVIOURS)(), entries_back=rng.choice((0, 0, 1, 5)))
            self._inject(rng.choice(RANDOM_FAULTS))
        self._workload.priced_share = 0.0
        self.world.run(1.0)

        self._wait(lambda: not any(node.up and node.replica.availability.is_stopping for node in self._nodes), "stops")
        self.world.network.restore_all_links()
        self.cluster.end_faults()

    def _inject(self, kind):
        rng = self._rng
        leader = self.cluster.leader
        number = next(self._numbers)
        if not self.cluster.has_faults:
            return
        self.world.trace.note(self.world.now, 0, "fault", kind)
        if kind in KINDS:
            fault = Fault(
                number=number, round=0, at=0.0, kind=kind, lasts=rng.uniform(0.3, 1.0), pick=rng.random(), amount=0.5
            )
            end = KINDS[kind](self.cluster, fault)
            if end is not SKIPPED:
                self.world.at(fault.lasts, end)
        elif leader in self.cluster.running and kind == "leader stop":
            leader.stop()
        elif leader in self.cluster.running:
            successor = rng.choice([node for node in self._nodes if node is not leader])
            leader.take_request(("transfer", number), TransferLeader(1, successor.id))

    # --- the operator ---------------------------------------------------------------------------------------------

    def _repair(self, remedy):
        versions = self.cluster.versions
        self._wait_for_decision(self._nodes)
        for node in self._nodes:
            if not any(map(serves, self._nodes)):  # the node that has acknowledged has been changed too
                versions[node.id] ^= 1
                self._restart([node])
                self._wait_for_decision(self._nodes)
        self._wait(lambda: any(map(serves, self._nodes)), "a node to serve with its earlier behaviour")
        witness = next(filter(serves, self._nodes))
        self._check_state_of(witness)
        self._wait_for_decision(self._nodes)

        halted = list(filter(has_halted, self._nodes))
        changed = [node for node in halted if versions[node.id] != versions[witness.id]]
        self.events["halts"] += len(halted)
        if remedy == "finish" and changed and witness.config.rolling_deploys:
            self._finish(versions[changed[0].id])
        elif remedy == "choose the majority" and 2 * len(changed) > len(self._nodes):
            self._choose(changed)
        else:
            remedy = "undo"
            self._align_with(witness)
        self.events[remedy] += bool(halted)

    def _align_with(self, witness):
        """Give all hosts the behaviour of one that serves."""
        versions = self.cluster.versions
        for node in self._nodes:
            if has_halted(node) or versions[node.id] != versions[witness.id]:
                versions[node.id] = versions[witness.id]
                self._restart([node])
                self._resync_if_halted(node)

    def _finish(self, behaviour):
        name = f"program-{next(self._numbers)}"
        self.cluster.plan.settings["program"] = name  # for new members
        for node in sorted(self._nodes, key=serves):
            self.cluster.versions[node.id] = behaviour
            node.config = replace(node.config, program=name)
            self._restart([node])
            self.world.run(1.5)  # the first standby is not ready before the second
        for node in self._nodes:
            self._resync_if_halted(node)

    def _choose(self, majority):
        others = [node for node in self._nodes if node not in majority]
        self._stop(self._nodes)
        self.checker.forget_answers()
        self._restart(majority, accept_replay=True)
        self._wait(lambda: self.cluster.leader and serves(self.cluster.leader), "the majority to serve")
        witness = self.cluster.leader
        self._restart(others)
        self._wait_for_decision(self._nodes)
        self._align_with(witness)

    def _resync_if_halted(self, node):
        self._wait_for_decision([node])
        if has_halted(node):
            self.events["resyncs"] += 1
            self._restart([node], accept_replay=True, on_divergence="resync")
            self._wait(lambda: serves(node), f"the resync of node {node.id}")

    def _stop(self, nodes, *, kills=False):
        for node in nodes:
            if node.up and kills:
                node.kill()
            elif node.up:
                node.stop()
        self._wait(lambda: not any(node.up for node in nodes), "nodes to stop")

    def _restart(self, nodes, *, kills=False, **flags):
        """Restart nodes. The flags count for this start only."""
        self._stop(nodes, kills=kills)
        for node in nodes:
            self.world.trace.note(self.world.now, node.id, "operator", f"rate {self.cluster.versions[node.id]} {flags}")
            config = node.config
            node.config = replace(config, **flags)
            node.start()
            node.config = config
            assert node.up, node.start_error

    def _wait_for_decision(self, nodes):
        def is_decided(node):
            if node.replica.deploy.standby.standing.has_state or any(map(serves, self._nodes)):
                return serves(node) or has_halted(node)
            return any(map(has_halted, self._nodes))  # a standby can get the state only from a node that serves

        self._wait(lambda: all(map(is_decided, nodes)), "nodes to serve or to halt")

    def _wait(self, condition, what):
        deadline = self.world.now + PATIENCE_SECONDS
        while not condition():
            if self.world.now > deadline:
                missing = {node.id: node.replica.status.readiness.missing() for node in self.cluster.running}
                raise Violation("a way out", f"still waiting for {what}: {missing}")
            self.world.run(0.05)

    # --- checks ---------------------------------------------------------------------------------------------------

    def _check_state_of(self, node, *, is_priced=False):
        """Write at a node, and compare all answers with its state."""
        name = f"operator-{next(self._numbers)}"
        client = SimulatedClient(self.world, name, addresses=[node.address], limits=STICKY_LIMITS)
        call = client.propose(Ledger.add.encode(name, is_priced), timeout=PATIENCE_SECONDS)
        self._wait(lambda: call.result, f"a write at node {node.id}")
        self._wait(lambda: node.applier.state.index >= self.checker.commit_index, f"node {node.id} to catch up")
        self.checker.check_table(list(node.state_machine.lines))

    def _check_all_serve(self):
        self._wait(lambda: all(map(serves, self._nodes)), "all nodes to serve")
        for node in self._nodes:
            self._check_state_of(node)

    def _check_no_flag_is_needed(self):
        """A restart, a new member and a restore work as in any cluster."""
        first = self._nodes[0]
        self._check_state_of(first, is_priced=True)
        self._restart(self._nodes, kills=self._rng.random() < 0.5)
        self._wait(lambda: all(map(serves, self._nodes)), "all nodes to serve after a restart")
        self._nodes.append(self.cluster.add_node())
        self.cluster.run_task(self.cluster.add_member(self._nodes[-1]))
        self._check_all_serve()
        self.world.run(0.3)
        for node in self._nodes:
            if self.checker.restore(node, node.state_machine_factory()) != list(first.state_machine.lines):
                raise Violation("a way out", f"the directory of node {node.id} does not restore the final state")


class ArchivedChanges(UndeclaredChanges):
    """A run with an archive. Whenever the cluster is healthy, the present behaviour has to export its newest state."""

    def run(self):
        """End with a change of all hosts between two priced commands, which no node can notice."""
        self._store = archives.attach(self.cluster)
        super().run()
        self._check_state_of(self._nodes[0], is_priced=True)
        self.world.run(0.3)  # all nodes get the command and its receipt
        for node in self._rng.sample(self._nodes, len(self._nodes)):
            self._stop([node])
            self.cluster.versions[node.id] ^= 1
            self._restart([node])
            self._wait_for_decision([node])
        self._check_state_of(self._nodes[0], is_priced=True)
        self._check_all_serve()
        return self.events

    def _check_all_serve(self):
        archives.attach(self.cluster, self._store)  # there may be a new member
        super()._check_all_serve()
        leader = self.cluster.leader
        lines = list(leader.state_machine.lines)
        self._wait(lambda: archives.is_complete(self.cluster, lines[-1].entry), "the uploads to end")
        try:
            exported = archives.restore(self._store, leader.state_machine_factory()).state_machine.lines
        except ConfigError as error:
            raise Violation("a way out", f"the export of the archive is refused: {error}") from error
        if list(exported)[: len(lines)] != lines:
            raise Violation("checked restores", "the archive has different lines than the cluster")
