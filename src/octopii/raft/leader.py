"""The leader: replication, commitment, read confirmation, leases and leadership transfer.

Paper, sections 5.3, 5.4 and 8; thesis, sections 3.10 and 6.4.
"""

from octopii.raft.membership import member_ids
from octopii.raft.messages import (
    APPEND,
    HEARTBEAT,
    LEADER,
    NORMAL,
    READ_INDEX_RESPONSE,
    SNAPSHOT,
    TIMEOUT_NOW,
    Entry,
    Message,
)
from octopii.raft.progress import PROBE, REPLICATE, SNAPSHOTTING, Progress
from octopii.raft.quorum import WON
from octopii.raft.read_index import PendingRead
from octopii.raft.state import RaftState
from octopii.raft.storage import Compacted, SnapshotTemporarilyUnavailable, data_bytes

PROBE_BYTES = 4 << 10
"""Maximum bytes of entries in a probe. Most of them may be in the member's log already."""

KEPT_ROUNDS = 64
"""Number of heartbeat rounds whose send times are kept for the lease."""


# --- starting ---------------------------------------------------------------------------------------------------


def start_leading(state: RaftState) -> None:
    """Become leader, and append an empty entry: committing it commits the entries of earlier terms (section 5.4.2)."""
    state.become_leader()
    state.append_own(NORMAL, b"")
    broadcast_append(state)


# --- replication ------------------------------------------------------------------------------------------------


def broadcast_append(state: RaftState) -> None:
    """Send every other member, unless it is spare, the entries it lacks."""
    for node_id in state.progress:
        if node_id != state.id and node_id not in state.spare_members:
            maybe_send_append(state, node_id, send_if_empty=True)


def send_deferred_append(state: RaftState, to: int) -> None:
    """Send a member what was deferred: its entries as far as the window allows, or only the commit index."""
    state.deferred_appends.remove(to)
    state.spare_members.discard(to)
    maybe_send_append(state, to, send_if_empty=True, may_defer=False)
    while maybe_send_append(state, to, send_if_empty=False):
        pass


def maybe_send_append(state: RaftState, to: int, *, send_if_empty: bool, may_defer: bool = True) -> bool:
    """Send a member its next entries, or a snapshot if they were compacted; return False if nothing was sent."""
    if to in state.spare_members:
        return False
    progress, log = state.progress[to], state.log
    previous, last = progress.next - 1, log.last_index
    if progress.paused or progress.state is SNAPSHOTTING or (previous >= last and not send_if_empty):
        return False
    if previous >= last and may_defer and state.config.defer_empty_appends and progress.state is REPLICATE:
        state.deferred_appends.add(to)
        return False
    try:
        previous_term = log.term(previous)
        entries: list[Entry] = []
        if previous < last:
            if progress.state is PROBE:
                entries = _probe_entries(state, progress)
            elif not progress.inflights.full:
                entries = log.entries(progress.next, state.config.max_message_bytes)
            # With a full window, send only empty appends. If everything in flight was lost, the responses reveal it.
    except Compacted:
        return _maybe_send_snapshot(state, to, progress)
    if not entries and not send_if_empty:
        return False
    state.send(
        Message(
            type=APPEND,
            to=to,
            index=previous,
            log_term=previous_term,
            entries=entries,
            commit=log.committed,
        )
    )
    progress.sent(len(entries), data_bytes(entries))
    state.deferred_appends.discard(to)
    if progress.state is PROBE and previous < last:
        progress.paused = progress.probe_sent = True  # also if the next entry was too large for the probe
    progress.sent_commit = log.committed
    return True


def _probe_entries(state: RaftState, progress: Progress) -> list[Entry]:
    """Return the entries for a probe: few, and only for the first one.

    It is repeated with each heartbeat response until it is answered, which may take long on a slow link.
    """
    if progress.probe_sent:
        return []
    entries = state.log.entries(progress.next, min(PROBE_BYTES, state.config.max_message_bytes))
    return entries if data_bytes(entries) <= PROBE_BYTES else []


def _maybe_send_snapshot(state: RaftState, to: int, progress: Progress) -> bool:
    """Send a snapshot to a member that is active and lacks entries of it; return False if nothing was sent."""
    if not progress.recent_active:
        return False
    try:
        snapshot = state.log.storage.snapshot()
    except SnapshotTemporarilyUnavailable:
        return False
    if snapshot.metadata.index <= progress.match:
        return False
    progress.become_snapshot(snapshot.metadata.index)
    state.send(Message(type=SNAPSHOT, to=to, snapshot=snapshot))
    return True


def force_snapshot(state: RaftState, to: int) -> bool:
    """Send a member a snapshot even if the log still has the entries it needs; return False if nothing was sent."""
    progress = state.progress.get(to)
    if progress is None or progress.state is SNAPSHOTTING or to == state.id:
        return False
    progress.recent_active = True
    return _maybe_send_snapshot(state, to, progress)


def tick_leader(state: RaftState) -> None:
    """Advance the leader's timers: send heartbeats, and step down without an active quorum (thesis, section 6.2)."""
    state.heartbeat_elapsed += 1
    # The first responses to this leader may take as long as the votes did. After them, some arrive all the time.
    is_new = state.failed_elections > 0
    if state.election_elapsed >= state.config.election_ticks + (2 * state.vote_ticks if is_new else 0):
        state.election_elapsed = 0
        if state.config.check_quorum and not has_active_quorum(state):
            state.become_follower(state.term, 0)
            return
        # A transfer that took an election timeout has failed, so accept proposals again. The lease is not restored:
        # the transferee may still campaign.
        state.transferee = 0
    if state.heartbeat_elapsed >= state.config.heartbeat_ticks:
        state.heartbeat_elapsed = 0
        broadcast_heartbeat(state)


def maybe_commit(state: RaftState) -> bool:
    """Advance the commit index to what a quorum has on disk; return whether it moved.

    Only an entry of the current term is committed by counting. An older one can be on a quorum and still be replaced;
    it is committed together with the first entry of this term (section 5.4.2, figure 8).
    """
    index = state.quorum_index()
    if index <= state.log.committed or not state.log.matches(index, state.term):
        return False
    state.log.commit_to(index)
    if state.reads.postponed:  # they have waited for the first commit of this term
        for read in state.reads.take_postponed():
            handle_read(state, read)
    return True


def committed_in_term(state: RaftState) -> bool:
    """Return whether an entry of this term is committed; only then does the leader know the newest commit index."""
    return state.log.matches(state.log.committed, state.term)


def handle_append_response(state: RaftState, message: Message) -> None:
    """Record how far a member's log matches, and send it more."""
    progress = state.progress.get(message.sender)
    if progress is None:
        return
    progress.recent_active = True
    if message.reject:
        _handle_rejection(state, message, progress)
        return
    if message.index > state.log.last_index:
        return  # not a response to anything this leader sent
    # A stale acknowledgement says nothing new. But in a probe, a repeated one counts: the logs match.
    if not progress.maybe_update(message.index) and (progress.match != message.index or progress.state is not PROBE):
        return
    _on_log_matches(state, progress, message.index)
    if message.index > state.log.committed and maybe_commit(state):
        broadcast_append(state)
    elif progress.sent_commit < min(state.log.committed, progress.next - 1):
        maybe_send_append(state, message.sender, send_if_empty=True)
    while progress.next <= state.log.last_index and maybe_send_append(state, message.sender, send_if_empty=False):
        pass
    if message.sender == state.transferee and progress.match == state.log.last_index:
        send_timeout_now(state, message.sender)


def _on_log_matches(state: RaftState, progress: Progress, index: int) -> None:
    """Move the member on from probing or a snapshot, now that its log is known to match."""
    if progress.state is PROBE:
        progress.become_replicate()
    elif progress.state is SNAPSHOTTING:
        # Compare with the log, not with the snapshot's index: it does not matter how the member caught up.
        if progress.match + 1 >= state.log.first_index():
            progress.become_probe()
            progress.become_replicate()
    else:
        progress.inflights.free_to(index)


def _handle_rejection(state: RaftState, message: Message, progress: Progress) -> None:
    """Find the last index where the logs can match, skipping whole terms (paper, section 5.3, end)."""
    hint = message.reject_hint
    if message.log_term > 0:
        hint = state.log.find_conflict_by_term(message.reject_hint, message.log_term)
    if progress.maybe_decrease(message.index, hint):
        if progress.state is REPLICATE:
            progress.become_probe()
        maybe_send_append(state, message.sender, send_if_empty=True)


# --- heartbeats, reads, lease -----------------------------------------------------------------------------------


def broadcast_heartbeat(state: RaftState) -> None:
    """Start a heartbeat round: it holds off elections, spreads the commit index and confirms reads."""
    number = state.reads.begin_round()
    state.round_sent_at[number] = state.now
    if len(state.round_sent_at) > KEPT_ROUNDS:
        del state.round_sent_at[next(iter(state.round_sent_at))]
    for node_id, progress in state.progress.items():
        if node_id != state.id:
            # A follower takes this commit index unchecked, so it must not exceed what is known to match.
            commit = min(progress.match, state.log.committed)
            state.send(Message(type=HEARTBEAT, to=node_id, index=number, commit=commit))
    _confirm_rounds(state)


def handle_heartbeat_response(state: RaftState, message: Message) -> None:
    """Record that a member is active, and which heartbeat round it has confirmed."""
    progress = state.progress.get(message.sender)
    if progress is None:
        return
    progress.recent_active = True
    progress.paused = False
    if progress.match < state.log.last_index or progress.state is PROBE:
        maybe_send_append(state, message.sender, send_if_empty=True)
    acked = state.reads.acked
    acked[message.sender] = max(acked.get(message.sender, 0), message.index)
    if message.index > state.reads.confirmed_round:
        _confirm_rounds(state)


def _confirm_rounds(state: RaftState) -> None:
    """Find the newest heartbeat round that a quorum has answered; extend the lease and answer the reads it confirms.

    A quorum's responses to a round prove that this node was still the leader when it sent the round: each of these
    members was in its term then, and any newer leader needs a vote from at least one of them (thesis, section 6.4).
    """
    reads = state.reads
    acked = reads.acked
    # Responses can be lost or reordered, so the members of a quorum may have answered different rounds last. A response
    # to one round also confirms all earlier rounds. So try the newest round first, and count every member that has
    # answered it or a later one.
    candidates = sorted({number for number in acked.values() if number > reads.confirmed_round}, reverse=True)
    if not candidates and len(state.progress) > 1 and state.tally_votes({state.id: True}) is not WON:
        return
    for number in candidates or [reads.round]:  # without responses, only a sole voter gets here
        votes = {node_id: True for node_id, newest in acked.items() if newest >= number}
        votes[state.id] = True
        if state.tally_votes(votes) is WON:
            state.failed_elections = 0
            # The lease starts when the round was sent, not now. A voter's promise starts when the heartbeat reaches it,
            # and its response may have been in flight for a long time. A round whose send time was dropped is too old
            # to give a lease.
            if number in state.round_sent_at:
                state.lease_start = state.round_sent_at[number]
            for read in reads.confirm(number):
                respond_to_read(state, read)
            # The remaining reads arrived after this round was sent. It proves nothing for them:
            #
            # 1. The round is sent, and a quorum answers it.
            # 2. Another leader is elected, and commits an entry.
            # 3. A read arrives here. This node still believes that it leads, and its commit index lacks the entry.
            # 4. The responses from step 1 arrive.
            #
            # So these reads need a round of their own.
            if reads.has_waiting:
                broadcast_heartbeat(state)  # calls this function again, so return instead of using stale `candidates`
            return


def lease_holds(state: RaftState, now: float) -> bool:
    """Return whether no other leader can have been elected up to `now`, if clocks drift no more than configured.

    A follower counts its election timeout in whole ticks. The heartbeat can arrive just before a tick, so only
    `election_ticks - 1` ticks are certain.
    """
    if state.role is not LEADER or state.transferee or state.lease_released or state.lease_start is None:
        return False
    config = state.config
    if not (config.check_quorum and config.lease_reads and committed_in_term(state)):
        return False
    length = (config.election_ticks - 1) * config.tick_seconds * (1 - config.lease_drift)
    return state.lease_start <= now < state.lease_start + length


def handle_read(state: RaftState, read: PendingRead) -> None:
    """Serve a read as leader. A read beyond `max_pending_reads` is dropped, and the node that sent it retries."""
    if not committed_in_term(state):
        state.reads.postpone(read)
        return
    if read.node_id in state.spare_members:  # it has to apply the entries up to the read index
        send_deferred_append(state, read.node_id)
    # Take the index before the round starts. Every entry committed before the read arrived is then covered. An entry
    # committed during the round may be missing, which is correct, because the read overlaps with it in time.
    read = PendingRead(read.node_id, read.context, state.log.committed)
    if state.tally_votes({state.id: True}) is WON:
        respond_to_read(state, read)
    elif state.reads.add(read):
        broadcast_heartbeat(state)


def respond_to_read(state: RaftState, read: PendingRead) -> None:
    """Send the node that asked the index that its read has to wait for."""
    if read.node_id == state.id:
        state.confirmed_reads.append(read)
    else:
        state.send(Message(type=READ_INDEX_RESPONSE, to=read.node_id, index=read.index, context=read.context))


# --- leadership transfer ----------------------------------------------------------------------------------------


def start_transfer(state: RaftState, transferee: int) -> None:
    """Let a voter catch up, and tell it to campaign (thesis, section 3.10). The lease ends at once.

    A transfer to this node itself cancels the pending one. A `TIMEOUT_NOW` that was already sent cannot be taken back;
    see `send_timeout_now`.
    """
    if transferee == state.id:
        state.transferee = 0
        return
    progress = state.progress.get(transferee)
    if progress is None or progress.is_learner or transferee == state.transferee:
        return
    state.transferee = transferee
    state.election_elapsed = 0
    state.spare_members.discard(transferee)
    if progress.match == state.log.last_index:
        send_timeout_now(state, transferee)
    else:
        maybe_send_append(state, transferee, send_if_empty=True)


def send_timeout_now(state: RaftState, to: int) -> None:
    """Tell a voter to campaign at once.

    The message can arrive at any later time, and the other voters then vote in spite of their promises. So this leader
    has no lease for the rest of its term, even if the transfer is cancelled.
    """
    state.lease_released = True
    state.send(Message(type=TIMEOUT_NOW, to=to))


def has_active_quorum(state: RaftState) -> bool:
    """Return whether a quorum was active since the last call (thesis, section 6.2), and start counting anew."""
    votes = {}
    for node_id, progress in state.progress.items():
        if not progress.is_learner:
            votes[node_id] = progress.recent_active or node_id == state.id
        progress.recent_active = False
    return state.tally_votes(votes) is WON


def on_membership_change(state: RaftState) -> None:
    """Act on a new membership: its quorum may commit more entries, and new members need the log."""
    if state.id not in member_ids(state.conf) or state.progress[state.id].is_learner:
        # This node was removed, or is a learner now. The change is committed, so the other members can elect a leader
        # without this one (thesis, section 4.2.2).
        state.become_follower(state.term, 0)
        return
    if maybe_commit(state):
        broadcast_append(state)
    else:
        for node_id, progress in state.progress.items():
            if node_id != state.id:
                # A new member is probed from the end of the log, so its first append is empty.
                maybe_send_append(state, node_id, send_if_empty=progress.match == 0)
    if state.transferee not in state.conf.voters and state.transferee not in state.conf.voters_outgoing:
        state.transferee = 0


def on_snapshot_reported(state: RaftState, node_id: int, *, ok: bool) -> None:
    """Resume probing after a snapshot arrived or failed; send nothing until the member responds."""
    progress = state.progress.get(node_id)
    if progress is None or progress.state is not SNAPSHOTTING:
        return
    if not ok:
        progress.pending_snapshot = 0
    progress.become_probe()
    progress.paused = True


def reset_match(state: RaftState, node_id: int) -> None:
    """Forget what a member has acknowledged, because its log has become shorter, and probe from the end of the log."""
    progress = state.progress.get(node_id)
    if progress is not None:
        progress.match = progress.sent_commit = 0
        progress.become_probe()
        progress.next = state.log.last_index + 1


def on_peer_unreachable(state: RaftState, node_id: int) -> None:
    """Go back to probing, because the messages in flight are probably lost."""
    progress = state.progress.get(node_id)
    if progress is not None and progress.state is REPLICATE:
        progress.become_probe()
