"""Bugs that only show on slow links and disks, put back one at a time: fixed timeouts, and data that is sent again."""

import math
import tempfile
from collections.abc import Callable
from functools import partial
from pathlib import Path
from typing import Any

from octopii.raft import Entry
from octopii.raft.progress import Progress
from octopii.raft.state import RaftState
from octopii.replica.health.diagnosis import Overtaken
from octopii.wire.handshake import ConnectionKind
from octopii.wire.peer_messages import Resource
from tests.mutants.loading import load_tests
from tests.mutants.planting import Check, Mutant
from tests.mutants.replica import tests_of

SLOW_LINKS_TESTS = load_tests("node/test_slow_links.py")
ADDRESSES_TESTS = load_tests("replica/cluster/test_addresses.py")
SLOW_LEADERS_TESTS = load_tests("replica/disk/test_slow_leaders.py")
SNAPSHOT_TRANSFER_TESTS = load_tests("replica/snapshot/test_snapshot_transfer.py")
SLOW_NETWORKS_TESTS = load_tests("replica/test_slow_networks.py")
HANDSHAKE_TESTS = load_tests("wire/test_handshake.py")

Function = Callable[..., Any]


def never_double_the_timeout(right: Function) -> Function:
    """The election timeout stays the same, however often elections fail."""

    def wrong(state: RaftState) -> None:
        state.failed_elections = 0
        right(state)

    return wrong


def check_the_quorum_at_once(right: Function) -> Function:
    """A leader steps down after one election timeout, however long its election took."""

    def wrong(state: RaftState) -> None:
        right(state)
        state.failed_elections = 0

    return wrong


def insist_on_each_election(right: Function) -> Function:
    """Two nodes that ask for votes at the same time both enter a new term, and each votes for itself."""
    return lambda _state, _message: False


def repeat_all_entries(right: Function) -> Function:
    """Each probe carries as many entries as fit into a message."""

    def wrong(state: RaftState, progress: Progress) -> list[Entry]:
        return state.log.entries(progress.next, state.config.max_message_bytes)

    return wrong


def begin_rounds_again(right: Function) -> Function:
    """A read that was not confirmed in time gets a new context, so that a late answer to the old one is ignored."""

    def wrong(queries: Any) -> None:
        now, timeout = queries._node.clock.now, queries._node.config.election_timeout / 2
        for context, unfinished in list(queries._rounds.items()):
            if now - unfinished.requested_at > timeout:
                queries.waiting += queries._rounds.pop(context).queries

    return wrong


def begin_snapshots_again(right: Function) -> Function:
    """Each reply to an offer starts the transfer from its position, although the bytes after it are in flight."""

    def wrong(sender: Any, peer: int, sending: Any, message: Any) -> None:
        sending.offers = dict.fromkeys(sending.offers, -1)
        right(sender, peer, sending, message)

    return wrong


def wait_two_minutes(right: Function) -> Function:
    """An accepted offer is only repeated after 120 seconds, so a lost chunk holds a transfer for as long."""

    def wrong(sender: Any) -> None:
        for sending in sender._outgoing.values():
            if sending.sent >= 0 and sender._node.clock.now - sending.heard < 120.0:
                sending.offered = sender._node.clock.now
        right(sender)

    return wrong


def blame_any_disk(right: Function) -> Function:
    """A leader with a slow sync takes every other disk for a faster one."""

    def wrong(meter: Any, _catch_up_seconds: float) -> list[Overtaken]:
        is_slow = meter.unfinished()[Resource.DISK] > 2 * meter._node.config.election_timeout
        return [Overtaken(Resource.DISK, math.inf, 0.0)] if is_slow else []

    return wrong


def ignore_pauses(_right: Function) -> Function:
    """A leader counts the time during which its process was paused as time of its disk."""
    return lambda clock, moment: clock.now - moment


def send_all_on_one_connection(right: Function) -> Function:
    """Heartbeats and votes wait behind data."""
    return lambda _message: True


def keep_addresses_to_oneself(right: Function) -> Function:
    """Only the leader's list has addresses, so members that moved at once cannot find each other."""
    return lambda _peers: {}


def limit_all_frames(right: Function) -> Function:
    """A member refuses log entries that are larger than its `max_frame_bytes`, again and again."""
    return lambda _peer, own_limit, **_dialer: own_limit


def ignore_progress(right: Function) -> Function:
    """A client sends a request again after `request_timeout`, although it is still on its way."""
    return lambda requests, address, now, **_progress: right(requests, address, now, is_progress=False)


def keep_silent_connections(right: Function) -> Function:
    """A connection counts as alive for as long as it is open."""
    return lambda _connection, _silent_ticks: None


MUTANTS = [
    Mutant("moved members do not meet", 23, "octopii.replica.cluster.peers:Peers.moved", keep_addresses_to_oneself),
    Mutant("large entries refused", 23, "octopii.wire.handshake:frame_limit", limit_all_frames),
    Mutant("slow request sent again", 23, "octopii.client.core.inflight:InflightRequests.on_alive", ignore_progress),
    Mutant("dead connection kept", 23, "octopii.node.peers:PeerConnection.tick", keep_silent_connections),
    Mutant(
        "fixed election timeout",
        23,
        "octopii.raft.state:RaftState.reset_timeout",
        never_double_the_timeout,
        profile="high latency",
    ),
    Mutant(
        "quorum checked too early",
        23,
        "octopii.raft.state:RaftState.become_leader",
        check_the_quorum_at_once,
        profile="high latency",
    ),
    Mutant(
        "simultaneous candidates block each other",
        23,
        "octopii.raft.candidate:_outranks",
        insist_on_each_election,
        profile="high latency",
    ),
    Mutant("probes repeat entries", 23, "octopii.raft.leader:_probe_entries", repeat_all_entries, profile="slow disk"),
    Mutant(
        "late read index ignored",
        23,
        "octopii.replica.calls.reads:QueryQueue.tick",
        begin_rounds_again,
        profile="high latency",
    ),
    Mutant(
        "snapshot begins again",
        23,
        "octopii.replica.snapshot.snapshot_transfer:SnapshotSender._handle_resume",
        begin_snapshots_again,
        profile="low bandwidth",
    ),
    Mutant(
        "lost chunk holds a snapshot",
        23,
        "octopii.replica.snapshot.snapshot_transfer:SnapshotSender.tick",
        wait_two_minutes,
        profile="network",
    ),
    Mutant(
        "transfer to a slow disk",
        23,
        "octopii.replica.health.waits:WaitMeter.overtaken",
        blame_any_disk,
        profile="slow disk",
    ),
    Mutant(
        "pause blamed on the disk",
        23,
        "octopii.replica.core.local_node:LocalClock.running_since",
        ignore_pauses,
        profile="slow disk",
    ),
    Mutant(
        "heartbeats behind data",
        23,
        "octopii.sim.world.network:is_data",
        send_all_on_one_connection,
        profile="low bandwidth",
    ),
]


ON_SOCKETS = (
    SLOW_LINKS_TESTS.test_a_client_on_a_slow_connection_sends_and_reads_a_large_value_once,
    SLOW_LINKS_TESTS.test_a_connection_that_stays_open_and_carries_nothing_is_dialled_again,
)
"""Tests of code that the simulator does not run."""


def in_new_directory(test: Callable[[Path], None]) -> None:
    """Run a test that needs `tmp_path`."""
    with tempfile.TemporaryDirectory() as directory:
        test(Path(directory))


def families() -> dict[str, dict[str, Check]]:
    """Return the checks that may catch a mutant."""
    limit: Check = partial(HANDSHAKE_TESTS.test_only_clients_are_bound_by_max_frame_bytes, ConnectionKind.DATA, 1 << 20)
    return {
        "named": {"only_clients_are_bound_by_max_frame_bytes": limit}
        | tests_of(ADDRESSES_TESTS)
        | tests_of(SLOW_NETWORKS_TESTS)
        | tests_of(SLOW_LEADERS_TESTS)
        | tests_of(SNAPSHOT_TRANSFER_TESTS)
        | {test.__name__.removeprefix("test_"): partial(in_new_directory, test) for test in ON_SOCKETS}
    }
