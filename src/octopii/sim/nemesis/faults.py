"""All faults, with one function for each kind.

A function takes the cluster and the planned fault, and starts the fault. It returns a function that ends it, which is
`no_end` for faults that do not last. It returns `SKIPPED` if the fault is not possible now, for example without a
running node.
"""

from collections.abc import Callable
from functools import partial

from octopii.sim.checks.backups import request_backup
from octopii.sim.checks.invariants import read_entries
from octopii.sim.filesystem import survive_all, survive_none, survive_randomly
from octopii.sim.nemesis import network_faults as links
from octopii.sim.nemesis.cluster import MAX_NODES, MAX_VOTERS, Cluster
from octopii.sim.nemesis.deploys import harmful_deploy, harmless_deploy
from octopii.sim.nemesis.network_faults import (
    SKIPPED,
    EndFault,
    choose_node,
    choose_running,
    fault_rng,
    no_end,
    separate,
)
from octopii.sim.nemesis.old_volumes import put_back_volumes
from octopii.sim.nemesis.plan import KIB, Fault
from octopii.sim.nemesis.rebuilding import complete_nodes, create_backup, lose_other_disks, rebuild
from octopii.sim.nemesis.rollouts import replace_all, rollback, rollout
from octopii.sim.nemesis.scaling import SCALING_KINDS
from octopii.sim.nemesis.sickness import SICKNESSES, sicken
from octopii.sim.world.disk import arm_fault, flip_random_bit, flip_snapshot_bit, used_bytes
from octopii.sim.world.node import SimulatedNode
from octopii.wire import requests

ISOLATED_SECONDS = 2.0
"""Seconds that a slow leader is isolated: several election timeouts of the others."""

SWITCH_WAIT_SECONDS = 4.0
"""Seconds that a fault waits for a hold: about as long as a rollout takes."""

MAX_DRIFT = 0.9
"""Maximum clock drift. A clock runs at least at a tenth of its speed, or its node would hardly make progress."""


# --- nodes and processes ----------------------------------------------------------------------------------------


def crash(cluster: Cluster, fault: Fault) -> EndFault:
    """Power loss of one node."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.crash(survive_randomly(fault_rng(cluster, fault)))
    return no_end


def crash_leader(cluster: Cluster, fault: Fault) -> EndFault:
    """Power loss of the leader."""
    leader = cluster.leader
    if leader is None:
        return SKIPPED
    leader.crash(survive_randomly(fault_rng(cluster, fault)))
    return no_end


def crash_all(cluster: Cluster, fault: Fault) -> EndFault:
    """Power loss of all nodes at once."""
    for node in cluster.running:
        node.crash()
    return no_end


def crash_at_operation(cluster: Cluster, fault: Fault) -> EndFault:
    """Power loss at one of the next writes or syncs of a disk."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    arm_fault(node, "power", after=1 + int(60 * fault.amount**2))
    return no_end


def crash_at_message(cluster: Cluster, fault: Fault) -> EndFault:
    """Power loss right after one of the next messages, before the rest of its batch is sent."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.crash_after_messages = 1 + int(20 * fault.amount**2)
    return no_end


def crash_in_recovery(cluster: Cluster, fault: Fault) -> EndFault:
    """Power loss, and another one while the node recovers."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.crash()
    arm_fault(node, "power", after=1 + int(40 * fault.amount**2))
    return no_end


def kill(cluster: Cluster, fault: Fault) -> EndFault:
    """The process is killed, but the host keeps running."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.kill()
    return no_end


def crash_loop(cluster: Cluster, fault: Fault) -> EndFault:
    """A process is killed repeatedly, and messages of each incarnation arrive during the next one.

    In half of the runs leadership also moves, so some messages arrive at a node that is no longer the leader.
    """
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    over = False
    rng = fault_rng(cluster, fault)
    moves_leader = rng.random() < 0.5
    period = 0.1 + 0.5 * fault.amount

    def again() -> None:
        if over or cluster.nodes.get(node.id) is not node:
            return
        if node.up:
            node.kill()
        leader = cluster.leader
        if leader is not None and moves_leader:
            target = rng.choice(sorted(cluster.nodes))
            leader.take_request(("transfer", fault.number), requests.TransferLeader(1, target))
        cluster.world.at(0.3 * period, stall)
        cluster.world.at(period, again)

    def stall() -> None:
        network = cluster.world.network
        for peer in cluster.nodes:
            network.stall(node.id, peer, period)
            network.stall(peer, node.id, 0.5 * period * (rng.random() if moves_leader else 1.0))

    def end() -> None:
        nonlocal over
        over = True

    again()
    return end


def restart(cluster: Cluster, fault: Fault) -> EndFault:
    """The process is shut down gracefully."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.stop()
    return no_end


def pause(cluster: Cluster, fault: Fault) -> EndFault:
    """The process is paused."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.pause()
    return node.resume


# --- disks ------------------------------------------------------------------------------------------------------


def write_error(cluster: Cluster, fault: Fault) -> EndFault:
    """EIO at one of the next writes."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    arm_fault(node, "write", after=1 + int(3 * fault.amount))
    return no_end


def sync_error(cluster: Cluster, fault: Fault) -> EndFault:
    """EIO at one of the next syncs. The kernel drops the data, but marks it as written."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    arm_fault(node, "sync", after=1 + int(10 * fault.amount))
    return no_end


def sync_error_then_crash(cluster: Cluster, fault: Fault) -> EndFault:
    """EIO at one of the next syncs ends a process. It is restarted, and then the power fails.

    No unsynced data survives. This is the worst case for a process that relies on data which the previous one left in
    the page cache.
    """
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    arm_fault(node, "sync", after=1 + int(3 * fault.amount))

    def lose_power() -> None:
        if node in cluster.running:
            node.crash(survive_none)

    return lose_power


def read_error(cluster: Cluster, fault: Fault) -> EndFault:
    """EIO at one of the next reads."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    arm_fault(node, "read", after=1 + int(5 * fault.amount))
    return no_end


def full_disk(cluster: Cluster, fault: Fault) -> EndFault:
    """A disk has little free space, or none."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    left = (0, 4 * KIB, 40 * KIB, 100 * KIB, 200 * KIB)[int(5 * fault.amount)]
    node.vfs.faults.capacity = used_bytes(node) + left

    def free() -> None:
        node.vfs.faults.capacity = None

    return free


def slow_disk(cluster: Cluster, fault: Fault) -> EndFault:
    """Each sync takes up to one second longer."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.slow_sync = fault.amount**2

    def end() -> None:
        node.slow_sync = 0.0

    return end


def stalled_disk(cluster: Cluster, fault: Fault) -> EndFault:
    """Syncs do not return."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.stall_disk(True)
    return lambda: node.stall_disk(False)


def write_back(cluster: Cluster, fault: Fault) -> EndFault:
    """A disk writes some unsynced data, as it may do at any time."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.vfs.write_back(survive_randomly(fault_rng(cluster, fault)))
    return no_end


def bit_rot(cluster: Cluster, fault: Fault) -> EndFault:
    """A byte on a disk changes while its node is down."""
    node = choose_node(cluster.running, fault)
    if node is None or not may_lose_disk(cluster):
        return SKIPPED
    rng = fault_rng(cluster, fault)
    if cluster.plan.profile.corrupts_tail:
        store = node.replica.store
        low = max(store.first_index(), store.last_index())
        newest = [entry.data for entry in read_entries(node, low, store.last_index())] if rng.random() < 0.8 else []
        cluster.at_risk.add(node.id)
        cluster.may_have_lost_data.add(node.id)
        for other in cluster.running if fault.amount < 0.5 else []:
            if other is not node:
                other.crash(survive_all)  # so no other node remembers its acknowledgements in memory
        node.crash(survive_all)
        flip_random_bit(node, rng, newest[0] if newest else b"")
        return no_end
    node.bit_flip_rng = rng
    cluster.at_risk.add(node.id)
    node.stop()
    return no_end


def corrupt_snapshot(cluster: Cluster, fault: Fault) -> EndFault:
    """The power of a node fails, and a byte of its newest snapshot changes."""
    node = choose_node(cluster.running, fault)
    if node is None or not may_lose_disk(cluster) or (newest := node.replica.directory.snapshots.newest) is None:
        return SKIPPED
    cluster.at_risk.add(node.id)
    node.crash()
    flip_snapshot_bit(node, newest.file_name, fault_rng(cluster, fault))
    return no_end


# --- clocks and state machines ----------------------------------------------------------------------------------


def clock_jump(cluster: Cluster, fault: Fault) -> EndFault:
    """A wall clock is set to a wrong time."""
    node = choose_node(list(cluster.nodes.values()), fault)
    return SKIPPED if node is None else _shift_clocks([node], fault)


def leader_clock_jump(cluster: Cluster, fault: Fault) -> EndFault:
    """The leader's wall clock is an hour ahead."""
    leader = cluster.leader
    if leader is None:
        return SKIPPED
    leader.wall_offset = 3600.0

    def end() -> None:
        leader.wall_offset = 0.0

    return end


def all_clocks_jump(cluster: Cluster, fault: Fault) -> EndFault:
    """All wall clocks are set to the same wrong time."""
    return _shift_clocks(list(cluster.nodes.values()), fault)


def _shift_clocks(nodes: list[SimulatedNode], fault: Fault) -> EndFault:
    for node in nodes:
        node.wall_offset = (-3600.0, -1.0, 1.0, 60.0, 1e9)[int(5 * fault.amount)]

    def end() -> None:
        for node in nodes:
            node.wall_offset = 0.0

    return end


def frozen_clock(cluster: Cluster, fault: Fault) -> EndFault:
    """A wall clock stands still; in some cases all of them."""
    node = choose_node(list(cluster.nodes.values()), fault)
    if node is None:
        return SKIPPED
    nodes = [node] if fault.amount < 0.8 else list(cluster.nodes.values())
    for each in nodes:
        each.frozen_wall = each.wall

    def end() -> None:
        for each in nodes:
            each.frozen_wall = None

    return end


def clock_drift(cluster: Cluster, fault: Fault) -> EndFault:
    """The clocks of one node run fast or slow from now on, by up to half of the maximum drift between two nodes."""
    node = choose_node(list(cluster.nodes.values()), fault)
    if node is None:
        return SKIPPED
    node.set_clock_rate(1.0 + _drift_bound(cluster, node) * (2 * fault.amount - 1))
    return no_end


def isolate_slow_leader(cluster: Cluster, fault: Fault) -> EndFault:
    """The leader is isolated with the slowest clock allowed, the others have the fastest: the worst case for leases."""
    leader = cluster.leader
    if leader is None or len(cluster.nodes) < 3:
        return SKIPPED
    for node in cluster.nodes.values():
        bound = _drift_bound(cluster, node)
        node.set_clock_rate(1.0 - bound if node is leader else 1.0 + bound)
    restore = separate(cluster, [leader.id], [other for other in cluster.nodes if other != leader.id])

    def end() -> None:
        restore()
        for node in cluster.nodes.values():
            node.set_clock_rate(1.0)

    cluster.world.at(ISOLATED_SECONDS, end)
    return no_end


def _drift_bound(cluster: Cluster, node: SimulatedNode) -> float:
    """Return the maximum drift of one clock. Two clocks can drift apart by twice as much."""
    return min(MAX_DRIFT, cluster.plan.profile.drift * node.config.lease_drift_max / 2)


def slow_apply(cluster: Cluster, fault: Fault) -> EndFault:
    """Each work item of a node's apply thread takes up to two seconds longer."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.slow_apply = 2 * fault.amount**3

    def end() -> None:
        node.slow_apply = 0.0

    return end


def out_of_memory(cluster: Cluster, fault: Fault) -> EndFault:
    """`apply` runs out of memory on one node."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.fails_apply = True
    return no_end


def wipe(cluster: Cluster, fault: Fault) -> EndFault:
    """A node loses its disk, and returns with its old id."""
    node = choose_node(cluster.running, fault)
    if node is None or not may_lose_disk(cluster):
        return SKIPPED
    cluster.at_risk.add(node.id)
    node.crash()
    node.wipe()
    return no_end


def restore_cluster(cluster: Cluster, fault: Fault) -> EndFault:
    """A new cluster starts at the same addresses, from a backup of the newest state."""
    node = choose_node(complete_nodes(cluster), fault)
    if node is None:
        return SKIPPED
    rebuild(cluster, create_backup(node))
    return no_end


def recreate_cluster(cluster: Cluster, fault: Fault) -> EndFault:
    """All data is lost, and a new cluster starts at the same addresses."""
    if cluster.running_tasks:
        return SKIPPED
    rebuild(cluster, None)
    return no_end


def lose_two_disks(cluster: Cluster, fault: Fault) -> EndFault:
    """Power fails, and two of three nodes return without their disks. One of them is the node that bootstraps clusters.

    The third node has all the data, but starts later. Then a new cluster is created from its state.
    """
    node = choose_node([node for node in complete_nodes(cluster) if node.id != 1], fault)
    if node is None or len(cluster.nodes) != 3 or not may_lose_disk(cluster):
        return SKIPPED
    cluster.run_task(lose_other_disks(cluster, node, delay=3.0 * fault.amount))
    return no_end


def old_volumes(cluster: Cluster, fault: Fault) -> EndFault:
    """The volumes of all members but one are put back from disk snapshots, and that one returns last."""
    node = choose_node(cluster.running, fault)
    if node is None or not may_lose_disk(cluster) or sorted(cluster.nodes) != cluster.voters():
        return SKIPPED
    if any(each.own_observer for each in cluster.nodes.values()):  # the last one is about to be replaced
        return SKIPPED
    cluster.run_task(put_back_volumes(cluster, node, fault_rng(cluster, fault)))
    return no_end


def may_lose_disk(cluster: Cluster) -> bool:
    """Whether another disk may be lost: there are at least three voters, and all of them run and have their disks.

    Two more conditions are necessary. A voter that no leader has reached yet does not vote. And a voter that has not
    yet learned that a joint membership has ended still needs a quorum of the old voters, which may consist of node 1
    alone.
    """
    voters = cluster.voters()
    return (
        len(voters) >= 3
        and not cluster.being_replaced
        and not cluster.at_risk
        and not cluster.running_tasks
        and all(voter in cluster.nodes and cluster.nodes[voter].up for voter in voters)
        and not any(cluster.nodes[voter].replica.identity.is_empty for voter in voters)
        and not any(cluster.nodes[voter].replica.raft.conf_state.voters_outgoing for voter in voters)
    )


def may_remove(cluster: Cluster, member: int) -> bool:
    """Whether a member may be removed: a majority of the remaining voters must have disks that are not at risk."""
    rest = set(cluster.voters()) - {member}
    return 2 * len(rest - cluster.at_risk) > len(rest)


# --- operator actions -------------------------------------------------------------------------------------------


def add_member(cluster: Cluster, fault: Fault, *, promotes: bool = True) -> EndFault:
    """Add a node to the cluster, as a voter or as a learner."""
    if len(cluster.nodes) >= MAX_NODES or len(cluster.voters()) >= MAX_VOTERS or not cluster.voters():
        return SKIPPED
    cluster.run_task(cluster.add_member(cluster.add_node(), promotes=promotes))
    return no_end


def remove_member(cluster: Cluster, fault: Fault) -> EndFault:
    """Remove a member, possibly the leader."""
    members = cluster.members()
    if len(cluster.voters()) < 2 or cluster.being_replaced:
        return SKIPPED
    gone = members[int(fault.pick * len(members))]
    if not may_remove(cluster, gone):
        return SKIPPED
    cluster.run_task(cluster.remove_member(gone))
    return no_end


def remove_running_member(cluster: Cluster, fault: Fault) -> EndFault:
    """Remove a member that receives no messages. Its process keeps running, and learns of its removal later."""
    members = cluster.members()
    if len(cluster.voters()) < 2 or cluster.being_replaced or cluster.running_tasks:
        return SKIPPED
    gone = members[int(fault.pick * len(members))]
    network, others = cluster.world.network, sorted(set(cluster.nodes) - {gone})
    for other in others:
        network.cut_one_way(other, gone)
    cluster.run_task(cluster.remove_member(gone, switch_off=False))

    def end() -> None:
        for other in others:
            network.restore_link(other, gone)

    return end


def replace_member(cluster: Cluster, fault: Fault) -> EndFault:
    """Add one member and remove another in a single change, which goes through a joint membership."""
    members = cluster.members()
    if len(cluster.voters()) < 2 or len(cluster.nodes) >= MAX_NODES or cluster.being_replaced:
        return SKIPPED
    gone = members[int(fault.pick * len(members))]
    if not may_remove(cluster, gone):
        return SKIPPED
    cluster.run_task(cluster.replace_member(cluster.add_node(), gone))
    return no_end


def transfer(cluster: Cluster, fault: Fault) -> EndFault:
    """Ask for a leadership transfer."""
    ids = sorted(cluster.nodes)
    cluster.request(requests.TransferLeader(0, ids[int(fault.pick * len(ids))]))
    return no_end


def campaign(cluster: Cluster, fault: Fault) -> EndFault:
    """Ask a node to start an election."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    node.take_request(("campaign", fault.number), requests.Campaign(1))
    return no_end


def snapshot(cluster: Cluster, fault: Fault) -> EndFault:
    """Ask a node for the snapshot of a backup."""
    node = choose_running(cluster, fault)
    if node is None:
        return SKIPPED
    request_backup(node, ("snapshot", fault.number))
    return no_end


def send_snapshot(cluster: Cluster, fault: Fault) -> EndFault:
    """Send a member a snapshot that it does not need."""
    ids = sorted(cluster.nodes)
    cluster.request(requests.ForceSnapshotToPeer(0, ids[int(fault.pick * len(ids))]))
    return no_end


def compact(cluster: Cluster, fault: Fault) -> EndFault:
    """Ask for a compaction of the state machine."""
    cluster.request(requests.CompactRequest(0))
    return no_end


def end_session(cluster: Cluster, fault: Fault) -> EndFault:
    """Close a client's session while it is in use, so that calls in flight find no session."""
    clients = cluster.clients
    if not clients:
        return SKIPPED
    client = clients[int(fault.pick * len(clients))]
    session = client.protocol.session_id
    if session is None:
        return SKIPPED
    client.request(requests.CloseSessionRequest(0, session), timeout=2.0)
    return no_end


def rolling_restart(cluster: Cluster, fault: Fault) -> EndFault:
    """Restart all nodes one after the other."""
    cluster.run_task(cluster.rolling_restart(upgrade=False))
    return no_end


def rolling_upgrade(cluster: Cluster, fault: Fault) -> EndFault:
    """Restart all nodes one after the other, with the next version of the state machine."""
    if all(version == len(cluster.state_machine_factories) - 1 for version in cluster.versions.values()):
        return SKIPPED
    cluster.run_task(cluster.rolling_restart(upgrade=True))
    return no_end


def fault_in_switch(cluster: Cluster, fault: Fault) -> EndFault:
    """Another fault follows the next hold or switch, which is too short for faults at random times."""
    world, rng = cluster.world, fault_rng(cluster, fault)
    other = rng.choice((crash, crash_leader, crash_all, kill, restart, transfer, links.isolate_leader, rollback))
    deadline = world.now + SWITCH_WAIT_SECONDS

    def strike() -> None:
        if cluster.has_faults and (end := other(cluster, fault)) is not SKIPPED:
            world.at(fault.lasts, end)

    def look() -> None:
        if any(node.replica.deploy.standby.standing.active.held_at for node in cluster.running):
            world.at(0.2 * fault.amount**4, strike)
        elif world.now < deadline:
            world.at(0.002, look)

    look()
    return no_end


KINDS: dict[str, Callable[[Cluster, Fault], EndFault]] = {
    "cut link": links.cut_link,
    "one-way cut": links.cut_one_way,
    "isolated node": links.isolate_node,
    "isolated leader": links.isolate_leader,
    "split": links.split,
    "bridge": links.bridge,
    "flapping link": links.flap,
    "slow link": links.slow_link,
    "stalled connection": links.stalled_connection,
    "client disconnected": links.disconnect_client,
    "crash": crash,
    "leader crash": crash_leader,
    "crash of all": crash_all,
    "crash at an operation": crash_at_operation,
    "crash at a message": crash_at_message,
    "crash in recovery": crash_in_recovery,
    "kill": kill,
    "crash loop": crash_loop,
    "restart": restart,
    "pause": pause,
    "write error": write_error,
    "sync error": sync_error,
    "sync error, then crash": sync_error_then_crash,
    "read error": read_error,
    "full disk": full_disk,
    "slow disk": slow_disk,
    "stalled disk": stalled_disk,
    "written back": write_back,
    "bit rot": bit_rot,
    "corrupt snapshot": corrupt_snapshot,
    "clock jump": clock_jump,
    "leader clock jump": leader_clock_jump,
    "all clocks jump": all_clocks_jump,
    "frozen clock": frozen_clock,
    "clock drift": clock_drift,
    "slow leader isolated": isolate_slow_leader,
    "slow apply": slow_apply,
    "out of memory": out_of_memory,
    "wiped node": wipe,
    "cluster restored": restore_cluster,
    "cluster recreated": recreate_cluster,
    "two disks lost": lose_two_disks,
    "volumes put back": old_volumes,
    "member added": add_member,
    "learner added": partial(add_member, promotes=False),
    "member removed": remove_member,
    "member left running": remove_running_member,
    "member replaced": replace_member,
    "leader transfer": transfer,
    "campaign": campaign,
    "snapshot": snapshot,
    "snapshot sent": send_snapshot,
    "compaction": compact,
    "session ended": end_session,
    "rolling restart": rolling_restart,
    "rolling upgrade": rolling_upgrade,
    "harmless deploy": harmless_deploy,
    "harmful deploy": harmful_deploy,
    "rollout": rollout,
    "rollback": rollback,
    "fault in a switch": fault_in_switch,
    "all replaced": replace_all,
    **SCALING_KINDS,
    **dict.fromkeys(SICKNESSES, sicken),
}
"""The functions by the names that profiles use."""
