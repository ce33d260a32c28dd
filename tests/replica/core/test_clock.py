"""Replicated time: what lasts is counted by `monotonic`, dates by `utc`, and no wrong clock moves leadership."""

import pytest

from octopii.machines import KvStateMachine
from octopii.raft import Entry, EntryKind
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.members import Member
from octopii.replica.apply.work import ApplyWork
from octopii.sim.filesystem import survive_none
from octopii.sim.world.node import START_WALL
from octopii.wire import peer_messages, requests
from octopii.wire.entries import Compact, EntryPayload, ReplicatedTime, encode_entry
from tests.replica.clusters import Cluster, Node
from tests.replica.parts import Parts

SECOND = 10**9
HOUR = 3600 * SECOND


class Leader(Parts):
    """Node 1 of three, which leads. Its wall clock is right: `TRUE` at the start."""

    TRUE = 1_700_000_000 * SECOND

    def __init__(self, **settings: object) -> None:
        super().__init__(**settings)
        self.leadership.leader = 1
        self.clock.set_utc(self.TRUE)
        self.start = self.clock.now
        self.replicated_clock.tick()

    @property
    def time(self) -> tuple[float, float]:
        """Replicated time: monotonic seconds, and by how many seconds the date is ahead of the true one."""
        time = self.replicated_clock.read()
        return time.monotonic / SECOND, (time.utc - self.TRUE) / SECOND - (self.clock.now - self.start)

    def run(self, seconds: float, *, others: tuple[float | None, ...] = (0.0, 0.0), own: float = 0.0) -> None:
        """Let time pass, tick by tick. The wall clocks are ahead by `own` and `others` seconds (None: unknown)."""
        tick = self.config.tick_interval
        for _ in range(round(seconds / tick)):
            self.clock.now += tick
            true = self.TRUE + int((self.clock.now - self.start) * SECOND)
            self.clock.set_utc(true + int(own * SECOND))
            for peer, ahead in enumerate(others, 2):
                if ahead is not None:
                    status = peer_messages.MemberStatus(wall=true + int(ahead * SECOND), disk_low=False)
                    self.replicated_clock.on_member_status(peer, status)
            self.replicated_clock.tick()


@pytest.mark.slow
def test_one_wrong_clock_of_three_changes_nothing() -> None:
    """Whichever clock it is, and whether it is ahead or behind, the date is right."""
    for wrong in (3600.0, -3600.0, 1e9, -1e9):
        for own, others in ((wrong, (0.0, 0.0)), (0.0, (wrong, 0.0)), (0.0, (0.0, wrong))):
            leader = Leader()
            leader.run(2.0)
            leader.run(3.0, own=own, others=others)
            assert leader.time == pytest.approx((5.0, 0.0), abs=1e-3)


def test_a_clock_that_is_ahead_changes_nothing_while_another_is_unknown() -> None:
    """Two clocks of three are known, and they differ: the lower one counts, because the date cannot be taken back."""
    leader = Leader()
    leader.run(5.0, own=3600.0, others=(0.0, None))
    assert leader.time == pytest.approx((5.0, 0.0), abs=1e-3)


def test_the_date_advances_by_itself_without_a_majority_of_clocks() -> None:
    """A single clock decides nothing: the date goes on from the last one, at the speed of the monotonic clock."""
    leader = Leader()
    leader.run(2.0)
    leader.run(2 * leader.config.election_timeout, others=(None, None))
    leader.run(10.0, own=3600.0, others=(None, None))
    assert leader.time[1] == pytest.approx(0.0, abs=0.2)


def test_a_date_that_is_ahead_goes_on_at_half_speed() -> None:
    """It never goes back and never stands still. When the clocks have caught up, it follows them again."""
    leader = Leader()
    leader.run(1.0, own=10.0, others=(10.0, 0.0))
    assert leader.time[1] == pytest.approx(10.0, abs=0.2)
    leader.run(10.0)
    assert leader.time[1] == pytest.approx(5.0, abs=0.2)
    leader.run(15.0)
    assert leader.time == pytest.approx((26.0, 0.0), abs=1e-3)


def test_a_tick_counts_as_two_intervals_at_most() -> None:
    """A leader that was paused has missed the calls that would have kept things alive, so that time does not count."""
    leader = Leader()
    leader.run(1.0)
    before = leader.time[0]
    leader.clock.now += 60.0
    assert leader.time[0] == pytest.approx(before + 2 * leader.config.tick_interval)
    leader.replicated_clock.tick()
    assert leader.time[0] == pytest.approx(before + 2 * leader.config.tick_interval)


def test_time_never_runs_faster_than_the_clock() -> None:
    """An entry that is written while a tick is overdue must not get a delay or a lease that ends too early."""
    for lateness in (0.5, 1.5, 100.0):
        leader = Leader()
        leader.run(1.0)
        leader.clock.now += (1 + lateness) * leader.config.tick_interval
        before = leader.time[0]
        leader.replicated_clock.tick()
        leader.run(1.0)
        assert leader.time[0] - before == pytest.approx(1.0)


def test_late_ticks_lose_no_time() -> None:
    """Timers are often late by a part of a tick."""
    leader = Leader()
    tick = leader.config.tick_interval
    for number in range(1, 1001):
        leader.clock.now = leader.start + (number + 0.4 * (number % 3)) * tick
        leader.replicated_clock.tick()
    assert leader.time[0] == pytest.approx(1000 * tick, abs=2 * tick)


def test_time_advances_between_ticks_after_a_pause() -> None:
    """Otherwise it would move in steps of a tick, and the period of a rate would be wrong by that much."""
    leader = Leader()
    leader.run(1.0)
    leader.clock.now += 60.0
    leader.replicated_clock.tick()
    before, half = leader.time[0], leader.config.tick_interval / 2
    leader.clock.now += half
    assert leader.time[0] == pytest.approx(before + half)


def test_time_stands_still_while_no_calls_are_accepted() -> None:
    """On a leader that refuses writes, and on a follower that hears from no leader."""
    leader = Leader()
    leader.run(1.0)
    leader.availability.set_disks_full(True)
    leader.run(10.0)
    assert leader.time[0] == pytest.approx(1.0, abs=0.1)
    leader.availability.set_disks_full(False)
    leader.run(1.0)
    assert leader.time[0] == pytest.approx(2.0, abs=0.1)
    leader.leadership.leader = 0
    before = leader.time[0]
    leader.run(10.0)
    assert leader.time[0] == before


def test_an_earlier_time_in_an_entry_takes_nothing_back() -> None:
    """A new leader may not have heard the last seconds of the one before it, whose entries it has."""
    applier = Applier(KvStateMachine(), timer=lambda: 0.0)
    for index, time in enumerate((ReplicatedTime(7, 70), ReplicatedTime(6, 71), ReplicatedTime(8, 60)), 1):
        data = encode_entry(EntryPayload(time, [Compact()]))
        applier.run(ApplyWork([Entry(term=1, index=index, kind=EntryKind.NORMAL, data=data)], {}))
    assert applier.state.time == ReplicatedTime(8, 71)


def test_a_new_leader_continues_from_what_it_heard_or_applied() -> None:
    """It hears the time from the leader, not from other followers."""
    parts = Parts()
    parts.leadership.leader = 2
    for peer, time in ((2, ReplicatedTime(7 * SECOND, SECOND)), (3, ReplicatedTime(HOUR, HOUR))):
        status = peer_messages.MemberStatus(wall=parts.clock.utc, disk_low=False, time=time)
        parts.replicated_clock.on_member_status(peer, status)
    assert parts.replicated_clock.read() == ReplicatedTime(7 * SECOND, SECOND)
    parts.replicated_clock.continue_from(ReplicatedTime(6 * SECOND, 2 * SECOND))
    assert parts.replicated_clock.read() == ReplicatedTime(7 * SECOND, 2 * SECOND)


def test_a_node_without_a_leader_hears_the_time_from_any_member() -> None:
    """After a restart it may lead before it has heard a leader. The next leader would then jump ahead."""
    parts = Parts()
    parts.directory.membership.members.by_id[2] = Member("b:1")
    for peer, time in ((2, ReplicatedTime(7 * SECOND, SECOND)), (99, ReplicatedTime(HOUR, HOUR))):
        status = peer_messages.MemberStatus(wall=parts.clock.utc, disk_low=False, time=time)
        parts.replicated_clock.on_member_status(peer, status)
    assert parts.replicated_clock.read() == ReplicatedTime(7 * SECOND, SECOND)


# --- clusters ---------------------------------------------------------------------------------------------------


def date_error(cluster: Cluster, node: Node) -> float:
    """Seconds by which the date of the last applied entry is ahead of the true time."""
    return (node.applier.state.time.utc - START_WALL) / SECOND - cluster.world.now


@pytest.mark.slow
@pytest.mark.parametrize("offset", [-3600.0, 3600.0, 1e9, -1e9])
def test_a_wrong_clock_of_the_leader_changes_nothing(offset: float) -> None:
    """It keeps leading, replies as before, and writes the right time."""
    cluster = Cluster(1)
    client = cluster.client()
    cluster.write(client, 3)
    leader, term = cluster.wait_for_leader(), cluster.wait_for_leader().replica.raft.term
    before = cluster.world.now, leader.applier.state.time.monotonic / SECOND
    leader.wall_offset = offset
    for _ in range(30):
        cluster.world.run(0.1)
        cluster.write(client)
    assert "clock" in leader.replica.status.warnings.find()
    leader.wall_offset = 0.0
    cluster.world.run(1.0)
    cluster.write(client)
    passed = cluster.world.now - before[0]
    assert (cluster.leader, leader.replica.raft.term) == (leader, term)
    assert leader.applier.state.time.monotonic / SECOND - before[1] == pytest.approx(passed, abs=0.1)
    assert date_error(cluster, leader) == pytest.approx(0.0, abs=0.1)
    cluster.recover()
    cluster.check()


@pytest.mark.slow_variants
@pytest.mark.parametrize("members", [1, 3])
def test_the_status_warns_while_replicated_time_is_ahead_of_the_clocks(members: int) -> None:
    """All clocks were ahead for a moment, and agree with each other. The warning ends after twice the jump."""
    cluster = Cluster(1, members=members)
    for offset in (12.0, 0.0):
        for node in cluster.nodes.values():
            node.wall_offset = offset
        cluster.world.run(2.0)
    for node in cluster.nodes.values():
        assert "replicated time is 11 s ahead" in node.replica.status.warnings.find()["clock"]
    cluster.world.run(13.0)
    assert not any(node.replica.status.warnings.find() for node in cluster.nodes.values())


@pytest.mark.slow
def test_time_does_not_go_back_when_leadership_moves() -> None:
    """The clocks differ, and the state machines would notice if time went back."""
    cluster = Cluster(3)
    for node in cluster.nodes.values():
        node.wall_offset = (node.id - 2) * 20.0
    client = cluster.client()
    for _ in range(6):
        cluster.write(client, 2)
        leader = cluster.wait_for_leader()
        assert date_error(cluster, leader) == pytest.approx(0.0, abs=0.1)
        leader.replica.cluster.transfer.transfer("the test wants it")
        cluster.world.run(0.5)
    cluster.recover()
    cluster.check()


@pytest.mark.slow
def test_time_goes_on_in_an_idle_cluster_and_outlives_its_leader() -> None:
    """Nothing is written for a minute. The next leader still continues from there, without the time of the election."""
    cluster = Cluster(5, compact_interval=600.0)
    client = cluster.client()
    cluster.write(client)
    leader = cluster.wait_for_leader()
    before = leader.applier.state.time.monotonic
    cluster.world.run(60.0)
    leader.crash(survive_none)
    cluster.world.run_until(lambda: cluster.leader is not None, what="there is another leader")
    cluster.write(client)
    assert cluster.leader is not None
    assert (cluster.leader.applier.state.time.monotonic - before) / SECOND == pytest.approx(60.0, abs=0.2)
    cluster.recover()
    cluster.check()


@pytest.mark.slow
def test_time_moves_in_an_idle_cluster_whose_machine_asks_for_it() -> None:
    """Compaction entries advance the time."""
    cluster = Cluster(4, compact_interval=1.0)
    cluster.write(cluster.client())
    before = cluster.nodes[1].applier.state.time
    cluster.world.run(10.0)
    after = cluster.nodes[1].applier.state.time
    assert 8 * SECOND < after.monotonic - before.monotonic < 11 * SECOND
    assert 8 * SECOND < after.utc - before.utc < 11 * SECOND


def test_a_snapshot_holds_the_applied_time() -> None:
    """A replica that restarts from a snapshot has the same time, whatever its own clock says."""
    cluster = Cluster(21)
    leader = cluster.wait_for_leader()
    node = cluster.followers[0]
    client = cluster.client()
    cluster.write(client, 3)
    cluster.settle()
    assert isinstance(cluster.reply(node, requests.ForceSnapshot(1)), requests.Done)
    assert node.replica.directory.snapshots.newest is not None
    assert node.replica.directory.snapshots.newest.index == node.applier.state.index, "nothing behind it tells the time"
    time = node.applier.state.time
    assert time.monotonic
    assert time.utc
    node.crash(survive_none)
    node.wall_offset = -1e9
    node.start()
    cluster.world.run_until(lambda: node.applier.state.index > 0, what="the snapshot is restored")
    assert node.applier.state.time == time
    leader.crash(survive_none)
    cluster.wait_for_leader()
    cluster.write(client)
    cluster.recover()
    cluster.check()


@pytest.mark.parametrize("offset", [-3600.0, 3600.0])
def test_the_first_date_of_a_cluster_is_not_that_of_one_node(offset: float) -> None:
    """The clock of the node that creates the cluster is wrong."""
    cluster = Cluster(7, start=False)
    cluster.nodes[1].wall_offset = offset
    cluster.start()
    cluster.write(cluster.client())
    leader = cluster.wait_for_leader()
    assert leader is cluster.nodes[1]
    assert date_error(cluster, leader) == pytest.approx(0.0, abs=0.1)


@pytest.mark.parametrize("time", [ReplicatedTime(2**63 - 1, 0), ReplicatedTime(0, 2**63 - 1)])
def test_time_never_grows_beyond_what_members_can_decode(time: ReplicatedTime) -> None:
    """A faulty member has reported the largest time. The status and the entries of the next leader stay valid."""
    leader = Leader()
    leader.replicated_clock.continue_from(time)
    leader.run(1.0)
    status = peer_messages.MemberStatus(wall=0, disk_low=False, time=leader.replicated_clock.read())
    assert peer_messages.decode_peer_message(peer_messages.encode_peer_message(status)) == status
