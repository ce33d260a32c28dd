"""The table of phases of a connection's transaction, without a cluster."""

import asyncio
import sqlite3
import threading
import warnings

import pytest

from octopii.errors import CallTimeout, NoLeader
from octopii.sql import SerializationFailure
from octopii.sql.client.callers import Callers
from octopii.sql.client.open_transaction import OpenTransaction
from octopii.sql.client.transaction_state import Phase, TransactionState
from octopii.sql.exceptions import error_from_call


def failed_call(cause):
    error = error_from_call(cause, str(cause))
    error.__cause__ = cause
    return error


def read(state):
    state.on_statement()
    return state.transaction or state.begin(OpenTransaction(takes_turn=False))


def write(state):
    state.on_write(read(state))


def commit(state, error=None):
    """Commit as a connection does, and describe what the caller gets."""
    try:
        state.start_commit()
    except sqlite3.Error as refusal:
        return "retryable" if getattr(refusal, "retryable", False) else "final"
    if error is not None and state.transaction is not None:
        state.on_commit_failed(error)
        return "fails"
    outcome = "nothing" if state.transaction is None else f"{state.transaction.writes} stored"
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        state.on_committed()
    return outcome + (", warns" if caught else "")


def lose(state):
    read(state)
    state.on_lost(SerializationFailure())


EVENTS = {
    "read": lambda state: read(state) and None,
    "write": write,
    "loss": lose,
    "rollback": TransactionState.on_rollback,
    "commit": commit,
    "refused commit": lambda state: commit(state, failed_call(NoLeader("no leader"))),
    "conflict": lambda state: commit(state, SerializationFailure()),
    "timeout": lambda state: commit(state, failed_call(CallTimeout("timed out"))),
    "cancellation": lambda state: commit(state, asyncio.CancelledError()),
}

HISTORIES = {
    Phase.INTACT: ["write"],
    Phase.LOST: ["write", "loss", "write"],
    Phase.UNSENT: ["write", "refused commit"],
    Phase.FAILED: ["write", "conflict"],
    Phase.RESTARTED: ["write", "conflict", "write"],
}

INTACT, LOST, UNSENT, FAILED, RESTARTED = Phase

# For each event, the next phase and what the caller gets, after each of the histories above.
TABLE = {
    "read": [INTACT, LOST, RESTARTED, RESTARTED, RESTARTED],
    "write": [INTACT, LOST, RESTARTED, RESTARTED, RESTARTED],
    "loss": [LOST, LOST, RESTARTED, RESTARTED, LOST],
    "rollback": [INTACT, INTACT, INTACT, INTACT, INTACT],
    "commit": [
        (INTACT, "1 stored"),
        (FAILED, "retryable"),
        (INTACT, "1 stored"),
        (FAILED, "final"),
        (INTACT, "1 stored"),
    ],
    "refused commit": [
        (UNSENT, "fails"),
        (FAILED, "retryable"),
        (UNSENT, "fails"),
        (FAILED, "final"),
        (UNSENT, "fails"),
    ],
    "conflict": [(FAILED, "fails"), (FAILED, "retryable"), (FAILED, "fails"), (FAILED, "final"), (FAILED, "fails")],
    "timeout": [(FAILED, "fails"), (FAILED, "retryable"), (FAILED, "fails"), (FAILED, "final"), (FAILED, "fails")],
    "cancellation": [(FAILED, "fails"), (FAILED, "retryable"), (FAILED, "fails"), (FAILED, "final"), (FAILED, "fails")],
}


def state_after(events):
    state = TransactionState(Callers(threading.current_thread))
    for event in events:
        EVENTS[event](state)
    return state


@pytest.mark.parametrize("event", EVENTS)
def test_an_event_leads_from_each_phase_to_that_of_the_table(event):
    """The table has every phase and every event."""
    found = []
    for phase in Phase:
        state = state_after(HISTORIES[phase])
        assert state.phase is phase
        outcome = EVENTS[event](state)
        found.append(state.phase if outcome is None else (state.phase, outcome))
    assert found == TABLE[event]


@pytest.mark.parametrize(
    ("events", "outcome"),
    [
        (["read", "loss"], "nothing"),
        (["write", "loss", "rollback"], "nothing"),
        (["write", "loss", "commit"], "final"),
        (["write", "loss", "commit", "write"], "1 stored"),
        (["write", "refused commit", "rollback"], "nothing"),
        (["write", "refused commit", "write"], "1 stored"),
        (["write", "refused commit", "read"], "0 stored, warns"),
        (["write", "write", "conflict", "write"], "1 stored, warns"),
        (["write", "write", "conflict", "rollback", "write"], "1 stored"),
        (["write", "timeout", "commit", "commit"], "final"),
    ],
    ids=str,
)
def test_a_commit_depends_on_the_calls_before_it(events, outcome):
    """A statement or a rollback discards a commit that was kept, and only a plausible retry goes without a warning."""
    assert commit(state_after(events)) == outcome


@pytest.mark.parametrize("phase", [LOST, UNSENT, FAILED])
def test_a_forked_process_inherits_no_error(phase):
    """Above all, it does not send the commit that its parent may send again."""
    state = state_after(HISTORIES[phase])
    state.end()
    state.leave_to_parent()
    assert commit(state) == "nothing"
