"""Elections and votes (paper, section 5.2; pre-vote and disruptive servers: thesis, sections 9.6 and 4.2.3)."""

from octopii.raft.messages import (
    CANDIDATE,
    LEADER,
    PRE_CANDIDATE,
    PRE_VOTE_REQUEST,
    PRE_VOTE_RESPONSE,
    VOTE_REQUEST,
    VOTE_RESPONSE,
    Message,
)
from octopii.raft.quorum import WON, VoteResult
from octopii.raft.state import RaftState

TRANSFER_CONTEXT = b"transfer"
"""Context of vote requests in a leadership transfer: voters grant them although they still hear the leader."""


def may_campaign(state: RaftState) -> bool:
    """Return whether this node may campaign: it is a voter and has applied every committed membership change."""
    if state.role is LEADER or not state.promotable:
        return False
    return not state.log.has_unapplied_membership(after=state.config.membership_index)


def campaign(state: RaftState, *, pre_vote: bool = False, transfer: bool = False) -> None:
    """Start an election, or with `pre_vote` ask first whether it could be won."""
    if pre_vote:
        state.become_pre_candidate()
        # A pre-vote promises nothing, so this node's own counts at once.
        if record_vote(state, state.id, True) is WON:
            campaign(state)
            return
        kind, term = PRE_VOTE_REQUEST, state.term + 1
    else:
        state.become_candidate()
        # This node's own vote counts once it is on disk; see `RawNode.on_persisted`.
        kind, term = VOTE_REQUEST, state.term
    last = state.log.last_index
    for voter in sorted({*state.conf.voters, *state.conf.voters_outgoing}):
        if voter != state.id:
            state.send(
                Message(
                    type=kind,
                    to=voter,
                    term=term,
                    index=last,
                    log_term=state.log.last_term(),
                    context=TRANSFER_CONTEXT if transfer else b"",
                )
            )


def record_vote(state: RaftState, voter: int, granted: bool) -> VoteResult:
    """Count a vote, and return the result so far. Only the first response of each voter counts."""
    state.votes.setdefault(voter, granted)
    return state.tally_votes(state.votes)


def may_grant(state: RaftState, message: Message) -> bool:
    """Return whether to vote for the sender (paper, figure 2, RequestVote). The caller has checked the term."""
    if state.in_lease and message.context != TRANSFER_CONTEXT:
        return False
    asks_only = message.type is PRE_VOTE_REQUEST
    can_vote = (
        state.vote == message.sender
        or (state.vote == 0 and state.leader == 0)
        or (asks_only and message.term > state.term)
    )
    holds_all = (message.log_term, message.index) >= state.acknowledged_end
    return can_vote and holds_all and state.log.is_up_to_date(message.index, message.log_term)


def _outranks(state: RaftState, message: Message) -> bool:
    """Return whether this node leaves an election to another node that has started one at the same time.

    Without this rule, both would enter the new term and vote for themselves, if their requests cross on the way. The
    higher the latency, the more often that happens. One of the two waits for another election timeout instead: the one
    with the older log, or with the lower id.
    """
    log = state.log
    return (message.log_term, message.index, message.sender) > (log.last_term(), log.last_index, state.id)


def handle_vote_request(state: RaftState, message: Message) -> None:
    """Respond to a request for a vote or a pre-vote.

    Learners respond too. A learner may have been promoted by an entry that it has not applied yet, and its vote may be
    the one that decides.
    """
    asks_only = message.type is PRE_VOTE_REQUEST
    kind = PRE_VOTE_RESPONSE if asks_only else VOTE_RESPONSE
    if may_grant(state, message):
        # A granted pre-vote carries the term of the request, a rejected one the voter's own term.
        state.send(Message(type=kind, to=message.sender, term=message.term))
        if not asks_only:
            state.election_elapsed = 0
            state.vote = message.sender
        elif state.role is PRE_CANDIDATE and _outranks(state, message):
            state.become_follower(state.term, 0)
    else:
        committed = state.log.committed
        state.send(
            Message(
                type=kind,
                to=message.sender,
                term=state.term,
                reject=True,
                commit=committed,
                log_term=state.log.term(committed),
            )
        )
        if asks_only and _should_campaign_instead(state, message):
            campaign(state, pre_vote=True)


def _should_campaign_instead(state: RaftState, message: Message) -> bool:
    """Return whether this node has lost its leader too, and has the longer log.

    A spare member lacks the last entries of a leader that has failed, and cannot win. Without this rule, its election
    timeout would be wasted, and the cluster would wait for the next one to end. With more than three voters, several
    would campaign at once and split the votes.
    """
    return (
        state.config.defer_empty_appends
        and len(state.conf.voters) <= 3
        and state.leader != 0  # so it happens once for each lost leader
        and not state.hears_leader
        and not state.log.is_up_to_date(message.index, message.log_term)
        and state.campaigns
        and may_campaign(state)
    )


def learn_commit(state: RaftState, message: Message) -> None:
    """Learn the commit index from a rejected vote, if this node has the same entry at that index.

    Logs that share an entry share all entries before it, so the entry is committed here as well. Without this, an
    election may never end:

    1. A leader commits an entry that demotes it to a learner, and stops.
    2. The other members have the entry, but do not know that it is committed. They still need the old leader's vote.
    3. The old leader rejects them, because its log is longer. It does not campaign itself, because it is a learner.
    """
    if message.commit > state.log.committed and state.log.matches(message.commit, message.log_term):
        state.log.commit_to(message.commit)


def ignores_vote_request(state: RaftState, message: Message) -> bool:
    """Return whether to ignore a vote request entirely, because of an active leader or a lease that may still hold.

    See the thesis, sections 4.2.3 and 6.4.1. In a leadership transfer, the leader has given up its lease before any
    vote is requested.
    """
    if message.context == TRANSFER_CONTEXT or not state.config.check_quorum:
        return False
    if state.role is LEADER or state.in_lease:
        return True
    return state.hears_leader


def matches_current_election(state: RaftState, message: Message) -> bool:
    """Return whether a vote response belongs to the current election and not to an earlier one."""
    if message.type is VOTE_RESPONSE:
        return state.role is CANDIDATE
    # A granted pre-vote carries the term of the request, a rejected one the voter's own term.
    return state.role is PRE_CANDIDATE and (message.reject or message.term == state.term + 1)
