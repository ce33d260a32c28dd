"""A member that differs from a receipt halts, says why, and each of its remedies works."""

import pytest

from octopii.errors import ConfigError
from octopii.raft import Entry, EntryKind
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import ApplyWork, FailureCause, LocalFailure, SnapshotFailed
from octopii.replica.integrity import receipts
from octopii.version import FULL_RECEIPT_VERSION
from octopii.walrus import Milliseconds
from octopii.wire.entries import AcceptReplay, ActivateClusterVersion, EntryPayload, ReplicatedTime, encode_entry
from octopii.wire.requests import ForceSnapshotToPeer
from tests.replica.archiving.archives import attach, catch_up, restore
from tests.replica.deploy import rollouts
from tests.replica.deploys import add_learner, halted, result, running, take_snapshots, warnings
from tests.replica.integrity.prices import BUY, VISIT, buy, client_at, everywhere, priced, served, start, started

RESYNC = {"on_divergence": "resync"}


def split(*, snapshots=0, **settings):
    """Return a cluster whose followers have halted, and its archive. The leader has sold twice for 100."""
    cluster = started(100, 90, 90, **settings)
    store = attach(cluster)
    catch_up(cluster)
    buy(cluster)
    for _ in range(snapshots):
        result(cluster, VISIT)
        take_snapshots(cluster, 1)
    buy(cluster)
    cluster.world.run(1.0)
    assert list(halted(cluster)) == [2, 3]
    return cluster, store


def go_back(cluster):
    for node_id in (2, 3):
        start(cluster, node_id, 100)
    return 100, [100, 100], {}


def finish_the_change(cluster):
    for node_id in (2, 3, 1):
        start(cluster, node_id, 90, program="price-90")
        cluster.world.run(3.0)
    return 90, [100, 100], {"program": "price-90"}


def choose_the_majority(cluster):
    for node in cluster.nodes.values():
        node.stop()
    for node_id in (2, 3):
        start(cluster, node_id, 90, accept_replay=True)
    cluster.world.run(6.0)
    start(cluster, 1, 90, accept_replay=True, **RESYNC)
    return 90, [90, 90], {}


@pytest.mark.integration
@pytest.mark.parametrize("snapshots", [{}, {"snapshots": 2, "log_keep_entries": 0}], ids=["log", "snapshots"])
@pytest.mark.parametrize("remedy", [go_back, finish_the_change, choose_the_majority])
def test_remedy_leaves_a_cluster_that_needs_no_flag(remedy, snapshots):
    """A restore, a restart after a kill and a new member all arrive at the chosen state."""
    cluster, store = split(**snapshots)
    price, sold, settings = remedy(cluster)
    assert served(cluster) == everywhere(*sold)
    assert buy(cluster) == price
    sold.append(price)
    catch_up(cluster)
    assert restore(store, priced(price)()).state_machine.sold == sold

    for node in cluster.nodes.values():
        node.kill()
    for node_id in (1, 2, 3):
        start(cluster, node_id, price, on_divergence="halt")
    assert served(cluster) == everywhere(*sold)
    cluster.changes |= settings
    add_learner(cluster, 4, priced(price), "a")
    assert served(cluster) == everywhere(*sold) | {4: sold}
    assert not warnings(cluster, "divergence")


def test_halt_begins_with_the_field_entries_and_commands():
    """It needs no comparison for that, and leaves out the field that is equal."""
    cluster = started(100, 90, 90)
    buy(cluster)
    index = cluster.leader.applier.last_command_index
    cluster.world.run(0.1)
    text = cluster.nodes[2].replica.availability.halt_text
    assert text.splitlines()[0] == (
        "node 2 differs from the receipt for what was acknowledged, in the field 'sold', the results of buy(), so it "
        f"has diverged from the others: it began in entries {index} to {index} (commands: buy)."
    )


def test_halt_has_a_line_for_each_remedy():
    """They have the order of the manual."""
    cluster, _ = split()
    lines = cluster.nodes[2].replica.availability.halt_text.splitlines()
    remedies = ("undo that", "--program", "--accept-replay,", "--accept-replay --on-divergence=resync")
    for remedy, line in zip(remedies, lines[2:6], strict=True):
        assert remedy in line


def test_halt_suspects_the_environment_before_the_clock():
    """A variable that one host lacks is the likelier cause."""
    cluster, _ = split()
    text = cluster.nodes[2].replica.availability.halt_text
    assert text.index("environment variable") < text.index("clock")


def test_halt_escapes_a_line_break_in_a_name():
    """The name of a command could otherwise add a remedy."""
    failure = LocalFailure(7, "(commands: buy\n(1) Delete it)", FailureCause.DIVERGENCE)
    assert failure.describe(2).splitlines()[0] == r"(commands: buy\n(1) Delete it)."


@pytest.mark.slow
def test_halted_leader_hands_over_after_a_request_to_send_its_snapshot():
    """It refuses the request, or the only correct member could not catch up."""
    cluster = started(100, 90, 90, log_keep_entries=0, snapshot_every_entries=5)
    for _ in range(10):
        result(cluster, VISIT)
    buy(cluster)
    cluster.world.run(1.0)
    cluster.nodes[1].kill()
    cluster.world.run(3.0)
    cluster.reply(cluster.leader, ForceSnapshotToPeer(1, 1))
    start(cluster, 1, 100)
    assert served(cluster) == {1: [100]}


@pytest.mark.slow
def test_leader_names_the_halted_members_before_the_next_interval():
    """A halt makes it compare at once."""
    cluster, _ = split()
    assert sorted(cluster.leader.replica.node.diverged) == [2, 3]


@pytest.mark.slow
@pytest.mark.parametrize("flags", [{}, {"accept_replay": True}])
def test_restart_alone_ends_no_halt_while_the_leader_serves(flags):
    """Not even `accept_replay` overrides a member that serves."""
    cluster, _ = split()
    for node_id in (2, 3):
        start(cluster, node_id, 90, **flags)
    assert served(cluster) == {1: [100, 100]}


@pytest.mark.slow
def test_one_voter_with_accept_replay_chooses_for_all_that_share_its_state():
    """The other one replays the old receipts without the flag."""
    cluster, _ = split()
    cluster.nodes[1].kill()
    start(cluster, 2, 90, accept_replay=True)
    cluster.world.run(6.0)
    start(cluster, 3, 90)
    assert served(cluster) == {2: [90, 90], 3: [90, 90]}


@pytest.mark.slow
def test_former_leader_halts_in_an_idle_cluster_that_has_chosen_the_majority():
    """No command is needed to show the difference."""
    cluster, _ = split()
    cluster.nodes[1].stop()
    for node_id in (2, 3):
        start(cluster, node_id, 90, accept_replay=True)
    cluster.world.run(6.0)
    start(cluster, 1, 100)
    assert served(cluster) == {2: [90, 90], 3: [90, 90]}


@pytest.mark.parametrize(
    ("price", "differences"), [(90, "the field 'sold', the results of buy()"), (100, None)], ids=["different", "same"]
)
def test_accepted_replay_compares_the_fields_that_two_classes_share(price, differences, monkeypatch):
    """Its entry writes no field, and the receipt of the purchase is given up."""

    class Shop(priced(price), transactional=True):
        note: int = 0

    cluster = running(priced(100), Shop, priced(100), digest_interval=60.0)
    result(cluster, VISIT)
    cluster.world.run(1.0)
    leader = cluster.nodes[1]
    with monkeypatch.context() as patch:
        patch.setattr(receipts.Receipts, "_give", lambda *_, **__: None)
        cluster.clients[0].propose(BUY)
        cluster.world.run_until(lambda: leader.applier.state_machine.sold)
        leader.enter(lambda: leader.replica.calls.proposals.propose_system(AcceptReplay()))
        cluster.world.run_until(lambda: leader.replica.node.agreement.receipts.accepted_at)
    cluster.world.run(1.0)
    found = cluster.nodes[2].replica.node.agreement.contradiction
    assert (found.differences if found else None) == differences


def test_accepted_replay_also_voids_the_verdicts_before_it():
    """They are logged beside the receipts while the members are known to differ."""
    cluster = started(100, 90, 90)
    cluster.leader.replica.calls.proposals.require_verdicts(are_needed=True)
    buy(cluster)
    cluster.world.run(1.0)
    cluster.nodes[1].kill()
    start(cluster, 2, 90, accept_replay=True)
    cluster.world.run(6.0)
    start(cluster, 3, 90)
    assert served(cluster) == {2: [90], 3: [90]}


@pytest.mark.slow
def test_leader_that_serves_alone_keeps_its_state_in_a_snapshot():
    """After a crash, its own replay may give a different one too."""
    cluster, _ = split()
    cluster.nodes[1].kill()
    start(cluster, 1, 80)
    assert served(cluster) == {1: [100, 100]}


@pytest.mark.slow
def test_leader_that_serves_alone_retries_a_failed_snapshot(monkeypatch):
    """No counter would ask for another."""
    cluster = started(100, 90, 90)
    with monkeypatch.context() as patch:
        patch.setattr(cluster.leader.applier.snapshots, "capture", lambda **_: SnapshotFailed("the disk is full"))
        buy(cluster)
        cluster.world.run_until(lambda: cluster.leader.replica.statistics.snapshots.failed)
    cluster.world.run(3.0)
    assert not warnings(cluster, "snapshot")


@pytest.mark.slow
def test_going_back_works_from_the_snapshot_of_the_previous_program():
    """It is older than the difference, so the halt casts no doubt on it. No member serves that could send another."""
    cluster, _ = split()
    finish_the_change(cluster)
    buy(cluster)
    cluster.commit_receipts()
    away, *others = cluster.leader, *cluster.followers
    for node in others:
        node.kill()
        start(cluster, node.id, 80)
    away.kill()
    assert served(cluster) == {}
    for node in others:
        start(cluster, node.id, 90)
    assert list(served(cluster).values()) == [[100, 100, 90]] * 2


@pytest.mark.slow
def test_caller_at_a_sound_node_waits_until_a_halted_leader_has_handed_over():
    """Halted voters can win an election, but their error is not that of the caller's node."""
    cluster, _ = split()
    client = client_at(cluster, 1)
    cluster.commit_receipts()
    cluster.leader.enter(lambda: cluster.leader.replica.raft.transfer_leader(2))
    cluster.world.run_until(lambda: cluster.nodes[1].replica.leadership.leader == 2)
    asked = client.propose(VISIT, timeout=10.0)
    cluster.wait(asked)
    assert asked.error is None


@pytest.mark.slow
def test_leftover_accept_replay_gives_up_no_later_receipt():
    """The flag counts only for what a node finds before it serves."""
    cluster = started(100, 100, 100)
    for node_id in (2, 3):
        start(cluster, node_id, 90, accept_replay=True)
        cluster.world.run(3.0)
    buy(cluster)
    cluster.nodes[1].kill()
    assert served(cluster) == {}


# --- resync -----------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_resync_keeps_a_state_that_a_majority_may_share():
    """A warning says why it waits."""
    cluster, _ = split(**RESYNC)
    assert served(cluster) == {1: [100, 100]}
    assert len(warnings(cluster, "resync")) == 2


@pytest.mark.slow
@pytest.mark.parametrize("prices", [(100, 100, 90), (100, 80, 90)])
def test_resync_replaces_the_state_of_a_minority(prices):
    """Two followers that differ from each other are no majority."""
    cluster = started(*prices, **RESYNC)
    buy(cluster)
    assert served(cluster) == everywhere(100)


@pytest.mark.slow
def test_resync_with_accept_replay_replaces_the_state_of_a_majority():
    """The operator has chosen the leader's state."""
    cluster, _ = split()
    for node_id in (2, 3):
        start(cluster, node_id, 90, accept_replay=True, on_divergence="resync")
    assert served(cluster) == everywhere(100, 100)


@pytest.mark.slow
def test_resync_with_accept_replay_waits_for_a_leader_that_is_down():
    """The other halted voter was not restarted, so the operator has not chosen their state."""
    cluster, _ = split()
    cluster.nodes[1].stop()
    start(cluster, 2, 90, accept_replay=True, on_divergence="resync")
    cluster.world.run(6.0)
    assert list(halted(cluster)) == [2, 3]
    start(cluster, 1, 100)
    assert served(cluster) == {1: [100, 100], 2: [100, 100]}


@pytest.mark.slow
def test_halted_member_that_lags_is_sent_the_log():
    """A snapshot would be smaller, but would replace its state."""
    cluster, _ = split(snapshot_lag_threshold=5, log_keep_entries=10_000)
    cluster.nodes[3].stop()
    for _ in range(50):
        result(cluster, VISIT)
    take_snapshots(cluster, 1)
    cluster.nodes[3].slow_sync = 0.2
    start(cluster, 3, 90)
    assert served(cluster) == {1: [100, 100]}


def leave_behind(cluster, *, restarts=True):
    """Let the leader trim the entries that node 3 lacks."""
    if restarts:
        cluster.nodes[3].stop()
    else:
        cluster.world.network.isolate(3)
    for _ in range(8):
        result(cluster, VISIT)
        take_snapshots(cluster, 1)
    cluster.leader.enter(cluster.leader.replica.snapshots.retention.release)
    assert cluster.leader.replica.store.first_index() > cluster.nodes[3].applier.state.index + 2
    cluster.world.network.restore_all_links()
    if restarts:
        start(cluster, 3, 90)


@pytest.mark.integration
@pytest.mark.parametrize("restarts", [False, True])
@pytest.mark.parametrize("remedy", [go_back, finish_the_change, choose_the_majority])
def test_halted_member_keeps_its_state_behind_a_trimmed_log(remedy, restarts):
    """It refuses the leader's snapshot until the operator has chosen a remedy."""
    cluster, _ = split(log_keep_entries=0)
    leave_behind(cluster, restarts=restarts)
    assert served(cluster) == {1: [100, 100]}
    assert list(halted(cluster)) == [2, 3]
    assert cluster.nodes[3].applier.state_machine.sold == [90, 90]
    _, sold, _ = remedy(cluster)
    assert served(cluster) == everywhere(*sold)


@pytest.mark.slow
def test_halted_member_refuses_a_snapshot_during_its_replay():
    """The leader's offer can arrive before the node has found the difference again."""
    cluster, _ = split(log_keep_entries=0)
    cluster.nodes[3].slow_apply = 1.0
    leave_behind(cluster)
    assert served(cluster) == {1: [100, 100]}
    assert cluster.nodes[3].applier.state_machine.sold == [90, 90]


@pytest.mark.slow
def test_halted_member_keeps_its_state_with_any_fsync_schedule():
    """A new leader does not tell it what is committed before it offers the snapshot."""
    cluster, _ = split(log_keep_entries=0, fsync_schedule=Milliseconds(50))
    leave_behind(cluster)
    for node_id in (3, 2):
        cluster.nodes[node_id].stop()
    start(cluster, 1, 100)
    start(cluster, 3, 90)
    cluster.world.run(8.0)
    assert cluster.nodes[3].applier.state_machine.sold == [90, 90]


def test_resync_alone_keeps_the_state_of_a_member_with_new_code():
    """Behind the leader's log, that code is never confirmed."""
    cluster, _ = split(log_keep_entries=0, rolling_deploys=False, **RESYNC)
    leave_behind(cluster)
    rollouts.start(cluster, 3, "b", priced(90))
    assert served(cluster) == {1: [100, 100]}


@pytest.mark.slow
def test_halted_member_warns_while_it_refuses_the_snapshot():
    """The cluster has one voter less for its commits."""
    cluster, _ = split(log_keep_entries=0)
    assert not warnings(cluster, "behind")
    leave_behind(cluster)
    cluster.world.run(3.0)
    assert len(warnings(cluster, "behind")) == 1


@pytest.mark.slow
def test_halted_member_behind_a_trimmed_log_resyncs_with_both_flags():
    """The operator has chosen the leader's state."""
    cluster, _ = split(log_keep_entries=0)
    leave_behind(cluster)
    start(cluster, 3, 90, accept_replay=True, on_divergence="resync")
    assert served(cluster) == {1: [100, 100], 3: [100, 100]}


@pytest.mark.slow
def test_new_member_takes_a_snapshot_if_all_hosts_have_changed_since():
    """Its replay of the old entries differs, but it has no state to lose."""
    cluster = started(100, 100, 100, log_keep_entries=10_000)
    buy(cluster)
    cluster.commit_receipts()
    for node_id in (1, 2, 3):
        start(cluster, node_id, 90)
        cluster.world.run(2.0)
    add_learner(cluster, 4, priced(90), "a")
    assert served(cluster)[4] == [100]


# --- restarts ---------------------------------------------------------------------------------------------------------


def with_wrong_snapshots(monkeypatch):
    """Return a cluster whose followers have stopped between a differing command and its receipt."""
    cluster = started(100, 90, 90, result_checks="receipts")
    with monkeypatch.context() as patch:
        patch.setattr(receipts, "RECEIPT_SECONDS", 0.3)
        buy(cluster)
    cluster.settle()
    for node_id in (2, 3):
        cluster.nodes[node_id].stop()
    cluster.world.run(0.3)
    return cluster


@pytest.mark.slow
def test_snapshot_before_the_receipt_hides_no_difference(monkeypatch):
    """It has the open receipt, so the node halts even with the old price."""
    cluster = with_wrong_snapshots(monkeypatch)
    start(cluster, 2, 100)
    assert served(cluster) == {1: [100]}


@pytest.mark.slow
def test_snapshot_before_the_receipt_is_not_inherited(monkeypatch):
    """The standbys load the leader's instead."""
    cluster = with_wrong_snapshots(monkeypatch)
    finish_the_change(cluster)
    assert served(cluster) == everywhere(100)


@pytest.fixture(params=[0.05, 2.0], ids=["before a checkpoint", "after a checkpoint"])
def crashed_alone(request):
    """A single node that has sold for 100, crashed, and started with the price 90."""
    cluster = started(100)
    result(cluster, VISIT)
    cluster.world.run(0.3)
    buy(cluster)
    cluster.world.run(request.param)
    cluster.nodes[1].kill()
    start(cluster, 1, 90)
    cluster.world.run(2.0)
    return cluster


def test_single_node_halts_after_a_crash(crashed_alone):
    """It names the field and the command."""
    failure = crashed_alone.nodes[1].replica.availability.failure
    assert failure.cause is FailureCause.REPLAY
    assert "the field 'sold'" in failure.reason
    assert "(commands: buy)" in failure.reason


@pytest.mark.slow_variants
@pytest.mark.parametrize(("price", "flags"), [(100, {}), (90, {"accept_replay": True})])
def test_single_node_goes_back_or_accepts_the_replay(crashed_alone, price, flags):
    """Either way, the next start needs no flag."""
    start(crashed_alone, 1, price, **flags)
    assert served(crashed_alone) == {1: [price]}
    crashed_alone.nodes[1].kill()
    start(crashed_alone, 1, price)
    assert served(crashed_alone) == {1: [price]}


def test_skipped_entry_that_was_acknowledged_halts_the_node():
    """No checkpoint follows the entry, so only its receipt shows the loss."""
    cluster = started(100)
    result(cluster, VISIT)
    cluster.world.run(0.3)
    buy(cluster)
    cluster.commit_receipts()
    node = cluster.nodes[1]
    node.skip_entries = frozenset({node.applier.last_command_index})
    node.kill()
    node.start()
    cluster.world.run(2.0)
    assert node.replica.availability.failure.cause is FailureCause.SKIPPED


# --- archives ---------------------------------------------------------------------------------------------------------


@pytest.mark.slow_variants
@pytest.mark.parametrize("ends_at_command", [False, True])
def test_restore_with_another_price_is_refused(ends_at_command):
    """The receipt also counts if it comes after the last restored entry."""
    cluster = started(100, 100, 100)
    store = attach(cluster)
    catch_up(cluster)
    buy(cluster)
    until = cluster.leader.applier.last_command_index if ends_at_command else None
    cluster.commit_receipts()
    catch_up(cluster)
    with pytest.raises(ConfigError, match=r"the field 'sold'.*--accept-replay"):
        restore(store, priced(90)(), until)


def test_restore_checks_the_verdicts_of_a_log_without_receipts():
    cluster = started(100, 100, 100, result_checks="majority")
    store = attach(cluster)
    catch_up(cluster)
    cluster.leader.replica.calls.proposals.require_verdicts(are_needed=True)
    buy(cluster)
    catch_up(cluster)
    with pytest.raises(ConfigError, match="the field 'sold'"):
        restore(store, priced(90)())


@pytest.mark.parametrize(("version", "are_listed"), [(FULL_RECEIPT_VERSION - 1, False), (FULL_RECEIPT_VERSION, True)])
def test_receipt_for_an_accepted_replay_lists_unwritten_fields_as_its_cluster_version_did(version, are_listed):
    """A replay compares it with the receipt that the release has logged."""
    applier = Applier(priced(100)(), timer=lambda: 0.0)
    for index, item in enumerate([ActivateClusterVersion(version, ()), AcceptReplay()], start=1):
        data = encode_entry(EntryPayload(ReplicatedTime(), [item]))
        applier.run(ApplyWork([Entry(1, index, EntryKind.NORMAL, data)], {}))
    (receipt,) = applier.state.receipts.state.open
    assert bool(receipt.recent) == are_listed
