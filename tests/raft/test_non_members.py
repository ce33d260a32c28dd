"""How a node handles messages of nodes that are not members: removed ones, and new ones.

The node is 1. It knows the members 1, 2 and 3, and 9 is not a member.
"""

import pytest

from octopii.raft import Message, Role
from octopii.raft import MessageType as Kind
from octopii.raft.candidate import TRANSFER_CONTEXT
from tests.raft.driven_node import Driven, T, entry

RESPONSES = (Kind.APPEND_RESPONSE, Kind.HEARTBEAT_RESPONSE, Kind.VOTE_RESPONSE, Kind.PRE_VOTE_RESPONSE)
FROM_LEADER = (Kind.APPEND, Kind.HEARTBEAT)


def following(leader: int = 2) -> Driven:
    """Return a node that has just got a message from the leader in term 1."""
    driven = Driven(1, 2, 3)
    driven.hear(Kind.HEARTBEAT, leader, term=1)
    assert driven.node.leader == leader
    return driven


def vote(messages: list[Message]) -> bool | None:
    """Return whether the vote was granted, or None without a reply."""
    votes = [not message.reject for message in messages if message.type is Kind.VOTE_RESPONSE]
    return votes[0] if votes else None


@pytest.mark.parametrize("kind", RESPONSES)
def test_a_response_in_a_newer_term_deposes_no_leader(kind: Kind) -> None:
    """A removed node can be in any term. Only the response of a member shows that there was an election."""
    driven = Driven(1, 2, 3).lead()
    driven.hear(kind, 9, term=7, reject=True)
    assert (driven.role(), driven.node.term) == (Role.LEADER, 1)
    driven.hear(kind, 3, term=7, reject=True)
    assert (driven.role(), driven.node.term) == (Role.FOLLOWER, 7)


@pytest.mark.parametrize("check_quorum", [True, False])
def test_a_leader_gives_nothing_to_non_members(check_quorum: bool) -> None:
    """It grants them no vote and no read, not even to a node that it once told to campaign."""
    driven = Driven(1, 2, 3, check_quorum=check_quorum).lead()
    driven.acknowledge(2)
    driven.sent.clear()
    for context in (b"", TRANSFER_CONTEXT):
        driven.hear(Kind.VOTE_REQUEST, 9, term=7, log_term=7, index=9, context=context)
    driven.hear(Kind.READ_INDEX, 9, context=b"r")
    driven.confirm(2)
    assert driven.role() is Role.LEADER
    assert not [message for message in driven.sent if message.to == 9]


def test_a_leader_that_was_cut_off_follows_an_unknown_one() -> None:
    """If all other members were replaced meanwhile, no node that it knows can tell it. It first has to step down."""
    driven = Driven(1, 2, 3).lead()
    driven.hear(Kind.HEARTBEAT, 9, term=2)
    assert driven.role() is Role.LEADER
    driven.tick(2 * T)
    driven.hear(Kind.HEARTBEAT, 9, term=2)
    assert driven.node.leader == 9


@pytest.mark.parametrize("kind", FROM_LEADER)
def test_a_follower_changes_to_an_unknown_leader_once_it_misses_its_own(kind: Kind) -> None:
    """It accepts an unknown leader only after an election timeout without its own."""
    driven = following()
    driven.hear(kind, 9, term=2)
    assert (driven.node.leader, driven.node.term) == (2, 1)
    driven.tick(T)
    driven.hear(kind, 9, term=2)
    assert (driven.node.leader, driven.node.term) == (9, 2)
    driven.hear(Kind.APPEND, 9, index=0, entries=[entry(1, 2)])
    assert driven.node.status().last_index == 1, "it goes on hearing the leader that it follows"


@pytest.mark.parametrize("restarted", [False, True])
def test_a_node_that_knows_no_members_follows_whoever_leads(restarted: bool) -> None:
    """This is how it joins: at once, or after a restart, once it has heard from no leader for an election timeout."""
    driven = Driven(term=1, log=[entry(1, 1)]) if restarted else Driven()
    if restarted:
        assert driven.hear(Kind.HEARTBEAT, 9, term=1, index=5) == []
        driven.tick(T)
    (reply,) = driven.hear(Kind.HEARTBEAT, 9, term=1, index=5)
    assert (reply.type, reply.to, reply.index) == (Kind.HEARTBEAT_RESPONSE, 9, 5)
    driven.node.read_index(b"r")
    driven.hear(Kind.READ_INDEX_RESPONSE, 9, context=b"r")
    assert driven.take_reads() == [b"r"]


def test_a_candidate_that_was_added_meanwhile_gets_this_nodes_vote() -> None:
    """The candidate may need it. But the node grants no vote while it has a leader."""
    driven = following()
    assert vote(driven.hear(Kind.VOTE_REQUEST, 9, term=2)) is None
    driven.tick(T)
    assert vote(driven.hear(Kind.VOTE_REQUEST, 9, term=2)) is True


def test_a_transfer_to_an_unknown_voter_waits_for_an_election_timeout() -> None:
    """The leader has told 9 to campaign, but 1 has not applied yet that 9 is a voter. Anybody could claim that."""
    driven = following()
    assert vote(driven.hear(Kind.VOTE_REQUEST, 9, term=2, context=TRANSFER_CONTEXT)) is None
    driven.tick(T)
    assert vote(driven.hear(Kind.VOTE_REQUEST, 9, term=2, context=TRANSFER_CONTEXT)) is True
    driven.hear(Kind.HEARTBEAT, 9, term=2)
    assert driven.node.leader == 9


def test_a_removed_node_still_votes() -> None:
    """A candidate that does not know of the removal may need its vote (thesis, section 4.2.2)."""
    driven = Driven(2, 3, 4, term=1, log=[entry(1, 1)])
    driven.tick(T)
    assert vote(driven.hear(Kind.VOTE_REQUEST, 2, term=2, log_term=1, index=1)) is True


def test_a_node_that_is_not_to_campaign_votes_and_acknowledges() -> None:
    """It was told of its removal but has not applied it. Other nodes may not know of it, and may need it."""
    driven = following()
    for tick in range(5 * T):
        driven.node.tick(tick * 0.1, campaigns=False)
    assert (driven.role(), driven.node.term) == (Role.FOLLOWER, 1)
    assert vote(driven.hear(Kind.VOTE_REQUEST, 2, term=2)) is True
    (response,) = driven.hear(Kind.APPEND, 2, entries=[entry(1, 2)])
    assert (response.type, response.index, response.reject) == (Kind.APPEND_RESPONSE, 1, False)


def test_a_removed_leader_is_heard_while_it_leads() -> None:
    """The node has applied the removal before the leader has, and still accepts the leader's messages."""
    driven = Driven(1, 3)
    driven.hear(Kind.HEARTBEAT, 2, term=1)
    driven.hear(Kind.APPEND, 2, index=0, entries=[entry(1, 1)])
    assert driven.node.status().last_index == 1
