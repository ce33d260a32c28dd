"""The rules of a node that differs, as a table."""

import pytest

from octopii.replica.integrity.recovery import Event, RecoveryFacts, Step, decide

WAIT = Step.WAIT
HALT = Step.HALT
OWN = Step.SERVE_OWN_STATE
LEADERS = Step.TAKE_LEADERS_STATE

SETTINGS = ((), ("accepts_replay",), ("wants_resync",), ("accepts_replay", "wants_resync"))

# Each row has the facts that hold, and the steps with no setting, with accept_replay, with resync, and with both.
TABLE = {
    Event.DIFFERS_FROM_RECEIPT: {
        "is_voter": (HALT, HALT, HALT, HALT),
        "is_from_replay": (HALT, HALT, HALT, HALT),
        "is_voter is_from_replay": (HALT, OWN, HALT, OWN),
        "is_voter is_from_replay has_working_peer": (HALT, OWN, HALT, OWN),
        "is_voter is_from_replay has_halted_peer": (HALT, OWN, HALT, HALT),
        "is_voter is_from_replay has_serving_peer": (HALT, WAIT, HALT, WAIT),
        "is_voter is_from_replay has_serving_peer is_receipt_served": (HALT, HALT, HALT, HALT),
        "is_voter is_from_replay is_checking": (WAIT, WAIT, WAIT, WAIT),
        "is_voter is_from_replay is_checking is_behind": (HALT, HALT, HALT, HALT),
        "is_voter is_from_replay is_standby": (WAIT, WAIT, WAIT, WAIT),
        "is_voter is_given_up": (WAIT, WAIT, WAIT, WAIT),
        "has_joined_later is_from_replay has_serving_peer is_receipt_served": (LEADERS, LEADERS, LEADERS, LEADERS),
        "has_joined_later is_from_replay": (HALT, HALT, HALT, HALT),
        "has_joined_later has_serving_peer": (HALT, HALT, HALT, HALT),
    },
    Event.DIFFERS_FROM_VERDICT: {
        "is_voter": (HALT, OWN, HALT, OWN),
        "is_voter has_halted_peer": (HALT, OWN, HALT, OWN),
        "is_voter has_working_peer": (HALT, HALT, HALT, HALT),
    },
    Event.HALTED: {
        "is_voter": (HALT, HALT, LEADERS, LEADERS),
        "is_voter is_between_programs": (HALT, HALT, HALT, LEADERS),
        "has_never_served is_between_programs": (LEADERS, LEADERS, LEADERS, LEADERS),
    },
    Event.SNAPSHOT_OFFERED: {
        "is_voter": (LEADERS, LEADERS, LEADERS, LEADERS),
        "is_voter may_have_majority": (WAIT, WAIT, WAIT, LEADERS),
        "is_voter may_differ_again": (WAIT, WAIT, WAIT, LEADERS),
        "is_voter may_have_majority is_standby": (LEADERS, LEADERS, LEADERS, LEADERS),
        "may_have_majority": (LEADERS, LEADERS, LEADERS, LEADERS),
        "is_resyncing has_state_to_lose may_have_majority": (WAIT, LEADERS, WAIT, LEADERS),
        "is_voter is_resyncing has_state_to_lose": (LEADERS, LEADERS, LEADERS, LEADERS),
        "is_voter is_resyncing may_have_majority": (LEADERS, LEADERS, LEADERS, LEADERS),
    },
}


def difference(*true_facts):
    return RecoveryFacts(**dict.fromkeys(RecoveryFacts.__struct_fields__, False) | dict.fromkeys(true_facts, True))


@pytest.mark.parametrize(("event", "facts"), [(event, facts) for event, rows in TABLE.items() for facts in rows])
def test_decision_follows_the_table(event, facts):
    """Each situation has its step for each choice of the operator."""
    steps = tuple(decide(event, difference(*facts.split(), *settings)) for settings in SETTINGS)
    assert steps == TABLE[event][facts]
