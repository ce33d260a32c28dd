"""Versions of the state machine in mixed clusters: new commands run only when all programs support them."""

from typing import Any

import pytest

from octopii.client.core.protocol import unwrap_result
from octopii.errors import CommandError, ConfigError, VersionNotActive
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import FailureCause
from octopii.replica.calls.upgrades import MAX_WAITING_BYTES, MAX_WAITING_PROPOSALS
from octopii.sim import ClientCall
from octopii.sim.filesystem import survive_none
from octopii.sim.nemesis.cluster import node_config
from octopii.typed import Method, TypedStateMachine, command, query
from octopii.version import BASE_VERSION, CLUSTER_VERSION
from octopii.wire import requests
from octopii.wire.entries import CommandBatch, CommandErrorResult
from octopii.wire.requests import Consistency, MemberOperation
from tests.replica.clusters import Cluster, Node
from tests.replica.journal import Journal, Ledger
from tests.replica.operator_requests import status_of


class Second(Journal):
    """The later program. From version 2 on, `new...` has a new meaning."""

    command_version = 2

    def apply(self, command: bytes) -> bytes:
        """Remove the prefix if version 2 is active."""
        if command.startswith(b"new ") and self.active_version >= 2:
            command = command.removeprefix(b"new ")
        return super().apply(command)


def upgrade(cluster: Cluster, node: Node, state_machine: type[Journal] = Second) -> None:
    """Restart a node with another program."""
    node.stop()
    node.state_machine_factory = lambda: state_machine(cluster.ledger)
    node.start()
    cluster.settle()
    cluster.world.run_until(lambda: cluster.leader is not None)


def raised(cluster: Cluster, version: int = 2) -> bool:
    """Whether a version is active on all running nodes."""
    return all(node.applier.state.active_version == version for node in cluster.nodes.values() if node.up)


@pytest.mark.slow
def test_a_rolling_upgrade_raises_the_version_when_the_last_member_has_it() -> None:
    """Until then, new commands are refused on all nodes, and do not enter the log."""
    cluster = Cluster(1)
    client = cluster.client()
    cluster.write(client, 3)
    for node in list(cluster.nodes.values()):
        for at in cluster.nodes:
            early = cluster.client(at=at).propose(b"new early", min_version=2)
            cluster.wait(early)
            assert isinstance(early.error, VersionNotActive)
            assert (early.error.needed, early.error.active) == (2, 1)
            assert "node 3 has version 1" in str(early.error)
        before = client.propose(b"new %d" % node.id)
        cluster.wait(before)
        assert before.error is None
        upgrade(cluster, node)
    cluster.world.run_until(lambda: raised(cluster), what="the version is raised")
    late = client.propose(b"new late", min_version=2)
    cluster.wait(late)
    assert late.error is None
    names = cluster.nodes[1].state_machine.state.names
    assert {b"new 1", b"new 2", b"new 3"} <= set(names)
    assert b"late" in names
    assert b"new early" not in names
    status = status_of(cluster, cluster.wait_for_leader())["state_machine"]
    assert status["command_version"] == status["active_version"] == 2
    assert list(status["reported"].values()) == [2, 2]
    cluster.recover()
    states = [node.state_machine.state for node in cluster.nodes.values()]
    assert states[0] == states[1] == states[2]


@pytest.mark.slow
def test_the_version_is_part_of_the_state_and_of_snapshots() -> None:
    """After a restart or a snapshot, a node has the active version."""
    cluster = Cluster(2, state_machine=Second, snapshot_every_entries=20, log_keep_entries=5, snapshot_lag_threshold=30)
    cluster.world.run_until(lambda: raised(cluster))
    slow = cluster.followers[0]
    slow.crash(survive_none)
    client = cluster.client()
    for _ in range(12):
        cluster.write(client, 10)
    slow.start()
    cluster.settle()
    manifest = slow.replica.directory.snapshots.newest
    assert manifest is not None
    assert manifest.active_version == slow.applier.state.active_version == 2
    slow.stop()
    slow.start()
    cluster.world.run_until(lambda: slow.replica.core.pipeline.applied_index >= manifest.index)
    assert slow.applier.state.active_version == slow.replica.calls.upgrades.active_version == 2
    cluster.recover()
    cluster.check()


def test_a_new_cluster_runs_the_newest_version_from_its_first_call() -> None:
    """An earlier proposal waits for the version."""
    cluster = Cluster(3, state_machine=Second, start=False)
    for node in cluster.nodes.values():
        node.start()
    first = cluster.client().propose(b"new first", min_version=2)
    cluster.wait(first)
    assert first.error is None
    assert cluster.wait_for_leader().state_machine.state.names == [b"first"]


def test_a_restarted_node_does_not_refuse_what_is_active() -> None:
    """It knows the version only after it has applied its log, so new commands wait."""
    cluster = Cluster(4, state_machine=Second)
    cluster.world.run_until(lambda: raised(cluster))
    cluster.write(cluster.client(), 30)
    for node in cluster.nodes.values():
        node.crash(survive_none)
        node.start()
    assert all(node.replica.calls.upgrades.active_version == 1 for node in cluster.nodes.values())
    asked = [cluster.client(at=node_id).propose(b"new %d" % node_id, min_version=2) for node_id in cluster.nodes]
    cluster.wait(*asked)
    assert [each.error for each in asked] == [None] * 3


def join(cluster: Cluster, node_id: int, state_machine: type[Journal]) -> Node:
    """Add a learner."""
    node = Node(cluster, node_config(node_id, 3, is_initial_leader=False))
    node.state_machine_factory = lambda: state_machine(cluster.ledger)
    node.start()
    change = requests.MemberChange(operation=MemberOperation.ADD_LEARNER, node_id=node_id, address=node.address)
    reply = cluster.reply(cluster.wait_for_leader(), requests.ChangeMembership(1, [change]))
    assert isinstance(reply, requests.Done)
    return node


@pytest.mark.slow
def test_a_learner_counts() -> None:
    """The version is not raised while a learner is down or has the old program."""
    cluster = Cluster(5)
    cluster.settle()
    learner = join(cluster, 4, Journal)
    cluster.settle()
    for node_id in (1, 2, 3):
        upgrade(cluster, cluster.nodes[node_id])
    cluster.world.run(5.0)
    assert raised(cluster, 1)
    learner.stop()
    cluster.world.run(5.0)
    assert raised(cluster, 1)
    learner.state_machine_factory = lambda: Second(cluster.ledger)
    learner.start()
    cluster.world.run_until(lambda: raised(cluster), what="the version is raised")


@pytest.mark.slow
def test_what_a_member_reported_is_forgotten_when_it_goes() -> None:
    """It may return with another program, so the version is not raised while it is down."""
    cluster = Cluster(10)
    for node_id in (1, 2):
        upgrade(cluster, cluster.nodes[node_id])
    last = cluster.nodes[3]
    if cluster.wait_for_leader() is last:
        last.replica.cluster.transfer.transfer("the test wants it")
    leader, away = cluster.wait_for_leader(among=(1, 2)), cluster.nodes[2]
    if leader is away:
        away = cluster.nodes[1]
    cluster.world.run_until(lambda: leader.replica.calls.upgrades.reported.get(away.id) == 2)
    away.stop()
    last.crash(survive_none)  # no orderly end, so that leadership stays
    last.state_machine_factory = lambda: Second(cluster.ledger)
    last.start()
    cluster.world.run(5.0)
    leader = cluster.wait_for_leader()  # it may have changed while the two had lost each other
    assert leader.replica.calls.upgrades.reported == {({1, 2, 3} - {leader.id, away.id}).pop(): 2}
    asked = cluster.client(at=leader.id).propose(b"new", min_version=2)
    cluster.wait(asked)
    assert f"(node {away.id} is not connected to node {leader.id})" in str(asked.error)
    assert raised(cluster, 1)
    away.state_machine_factory = lambda: Journal(cluster.ledger)
    away.start()
    cluster.settle()
    cluster.world.run(5.0)
    assert raised(cluster, 1)
    assert away.replica.availability.failure is None


def test_an_older_program_stops_at_the_entry_and_goes_on_after_an_upgrade() -> None:
    """It reports the reason and returns no results, and the others continue."""
    cluster = Cluster(6, state_machine=Second)
    cluster.world.run_until(lambda: raised(cluster))
    client = cluster.client()
    cluster.write(client, 3)
    old = join(cluster, 4, Journal)
    cluster.world.run_until(lambda: old.replica.availability.failure is not None, what="it has stopped")
    failure = old.replica.availability.failure
    assert failure is not None
    assert failure.cause is FailureCause.VERSION
    assert (
        "version 2 of the state machine's commands from this entry on, but this program has version 1" in failure.reason
    )
    status = status_of(cluster, old)
    assert status["failure"] == failure.reason
    assert status["state_machine"]["command_version"] == 1
    leader = cluster.wait_for_leader()
    assert "node 4 cannot apply new commands: it runs version 1" in status_of(cluster, leader)["warnings"]["version-4"]
    for consistency in Consistency:
        question = requests.Query(request_id=2, consistency=consistency, commands=[b""], timeout_ns=10**9)
        reply = cluster.reply(old, question)
        assert isinstance(reply, requests.Failure), consistency
        assert reply.kind is requests.FailureKind.SHUTTING_DOWN
    cluster.write(client, 3)
    assert old.applier.state.index < failure.index
    old.stop()
    old.state_machine_factory = lambda: Second(cluster.ledger)
    old.start()
    cluster.settle()
    assert old.state_machine.state == leader.state_machine.state
    cluster.world.run_until(lambda: "version-4" not in cluster.wait_for_leader().replica.status.warnings.find())
    cluster.recover()
    cluster.check()


@pytest.mark.slow
def test_an_older_program_takes_no_snapshot_of_a_newer_version() -> None:
    """The snapshot is stored but not restored. The newer program starts from it."""
    cluster = Cluster(7, state_machine=Second, snapshot_every_entries=20, log_keep_entries=5, snapshot_lag_threshold=30)
    cluster.world.run_until(lambda: raised(cluster))
    client = cluster.client()
    for _ in range(12):
        cluster.write(client, 10)
    old = join(cluster, 4, Journal)
    cluster.world.run_until(lambda: old.replica.availability.failure is not None, what="it has stopped")
    assert old.state_machine.state.names == []
    manifest = old.replica.directory.snapshots.newest
    assert manifest is not None
    assert manifest.active_version == 2
    upgrade(cluster, old)
    assert old.state_machine.state == cluster.wait_for_leader().state_machine.state


def test_what_waits_for_a_version_is_bounded() -> None:
    """At the limits of number and bytes, proposals are refused. Waiting ones fail when the node stops."""
    cluster = Cluster(8)
    node = cluster.followers[0]

    def propose(first: int, data: bytes) -> list[requests.Reply]:
        group = CommandBatch(session=1, base_sequence=first, acked=0, commands=[data])
        return cluster.request(node, requests.ProposeMinVersion(1, group, 2))

    waiting = [propose(number, b"x") for number in range(MAX_WAITING_PROPOSALS)]
    assert not any(waiting)
    (refused,) = propose(MAX_WAITING_PROPOSALS, b"x")
    assert isinstance(refused, requests.Failure)
    assert refused.kind is requests.FailureKind.VERSION_NOT_ACTIVE
    cluster.world.run_until(lambda: all(waiting), what="they are refused in time")
    assert not propose(0, bytes(MAX_WAITING_BYTES))
    assert propose(1, b"x")
    last = propose(2, b"")
    assert not last
    node.replica.close()
    assert [reply for _, reply in node.replica.outbox.take(None).replies if isinstance(reply, requests.Failure)][-1:]


class Inventory(TypedStateMachine, transactional=False):
    stock: dict[str, int]

    @command
    def add(self, sku: str, n: int) -> int:
        self.stock[sku] = self.stock.get(sku, 0) + n
        return self.stock[sku]


class InventoryTwo(Inventory):
    @command(since=2)
    def clear(self, sku: str) -> int:
        return self.stock.pop(sku, 0)

    @query
    def count(self) -> int:
        return len(self.stock)


def result_of(method: Method[..., Any], asked: ClientCall) -> Any:
    """Return the result of a typed call."""
    assert isinstance(asked.result, list)
    result = unwrap_result(asked.result[0])
    assert isinstance(result, bytes)
    return method.decode(result)


@pytest.mark.slow
def test_a_typed_command_has_the_same_result_on_old_and_new_programs_until_it_is_active() -> None:
    """If the command enters the log too early, all replicas reject it, so they do not diverge."""
    cluster = Cluster(9, start=False)
    for node in cluster.nodes.values():
        node.state_machine_factory = InventoryTwo if node.id == 1 else Inventory
    cluster.start()
    client = cluster.client()
    add = client.propose(Inventory.add.encode("apple", 3))
    early = client.propose(InventoryTwo.clear.encode("apple"))
    cluster.wait(add, early)
    assert early.result == [CommandErrorResult("there is no command 'clear'")]
    cluster.settle()
    assert len({node.applier.state.results_digest for node in cluster.nodes.values()}) == 1
    for node_id in (2, 3):
        cluster.nodes[node_id].stop()
        cluster.nodes[node_id].state_machine_factory = InventoryTwo
        cluster.nodes[node_id].start()
    cluster.world.run_until(lambda: raised(cluster), what="the version is raised")
    late = client.propose(InventoryTwo.clear.encode("apple"), min_version=InventoryTwo.clear.since)
    cluster.wait(late)
    assert result_of(InventoryTwo.clear, late) == 3


@pytest.mark.parametrize("version", [0, "2", True, 1.0])
def test_an_unfit_version_is_refused_at_the_start(version: object) -> None:
    """The error names the class, and no file is opened."""
    state_machine = Journal(Ledger())
    state_machine.command_version = version  # type: ignore[assignment]
    with pytest.raises(ConfigError, match=r"Journal\.command_version has to be a whole number"):
        Applier(state_machine, timer=lambda: 0.0)


def test_the_version_of_a_typed_machine_is_that_of_its_newest_command() -> None:
    """The class may give a higher one, and a lower one is an error. Outside a cluster, this version is active."""

    class Third(InventoryTwo):
        command_version = 3

    class Fourth(Third):
        @command(since=4)
        def fourth(self) -> None:
            return None

    assert [kind.command_version for kind in (Inventory, InventoryTwo, Third, Fourth)] == [1, 2, 3, 4]
    assert Fourth().active_version == 4
    Fourth().apply(Fourth.fourth.encode())
    with pytest.raises(TypeError, match=r"Wrong\.command_version is 1, but a command has since=2"):

        class Wrong(InventoryTwo):
            command_version = 1

    with pytest.raises(CommandError):
        Inventory().apply(InventoryTwo.clear.encode("x"))


def test_the_cluster_version_rises_apart_from_that_of_the_state_machine() -> None:
    """The cluster uses the new one when all programs have it. An old program then stops applying."""
    cluster = Cluster(1, start=False, snapshot_every_entries=10)
    nodes = list(cluster.nodes.values())
    for node in nodes:
        node.cluster_version = BASE_VERSION
    cluster.start()
    cluster.write(cluster.client())
    cluster.settle()
    later = CLUSTER_VERSION + 1

    def restart(node: Node) -> None:
        node.stop()
        node.start()
        cluster.world.run(3.0)

    for node in nodes:
        assert {each.applier.state.built_in.version for each in nodes} == {BASE_VERSION}
        node.cluster_version = later
        restart(node)
    assert {each.applier.state.built_in.version for each in nodes} == {later}
    assert {each.applier.state.active_version for each in nodes} == {1}
    cluster.write(cluster.client(), 12)
    restart(nodes[0])  # from a snapshot
    assert nodes[0].applier.state.built_in.version == nodes[0].replica.calls.cluster_upgrades.active_version == later

    nodes[0].cluster_version = BASE_VERSION
    restart(nodes[0])
    failure = nodes[0].replica.availability.failure
    assert failure is not None
    assert failure.cause is FailureCause.VERSION
    assert f"version {later} of Octopii's formats" in failure.reason
