"""The table of failures in `client/core/retries.py`, row by row."""

import math
from typing import NamedTuple, TypeAlias

import pytest

from octopii.client.core.limits import ClientLimits, ConnectionSettings
from octopii.errors import (
    BadCertificate,
    CallTimeout,
    ClusterHalted,
    CommandError,
    ConfigError,
    ConnectionLost,
    DiskFull,
    MemoryFull,
    NoCluster,
    NodeHalted,
    NotApplied,
    OctopiiError,
    OutcomeUnknown,
    Overloaded,
    PermissionDenied,
    RefusedError,
    RemovedNode,
    SessionExpired,
    TooLarge,
    VersionNotActive,
    WipedNode,
    WrongCluster,
)
from octopii.wire.requests import CACHED_RESULTS, HALTED, MEMORY_FULL, Campaign, FailureKind, Propose, StatusRequest
from tests.client.model_cluster import Silent, silent

SAME = "same numbers"
NEW = "new numbers"
AGAIN = "again"
MOVE = "move"
STAY = "stay"

Outcome: TypeAlias = str | type[OctopiiError]


class Row(NamedTuple):
    """One failure, and its effect on each kind of call."""

    kind: FailureKind
    certain: Outcome
    uncertain: Outcome
    query: Outcome | None
    change: Outcome | None
    link: str
    detail: str = ""
    commands: int = 1
    own: bool = False
    """Whether the call is a node's own."""


K = FailureKind
TABLE = [
    Row(K.CONNECTION_LOST, SAME, SAME, AGAIN, ConnectionLost, MOVE),
    Row(K.CALL_TIMEOUT, SAME, SAME, AGAIN, CallTimeout, MOVE),
    Row(K.NO_LEADER, NEW, SAME, AGAIN, AGAIN, STAY),
    Row(K.SHUTTING_DOWN, NEW, SAME, AGAIN, AGAIN, MOVE),
    Row(K.NO_CLUSTER, NEW, SAME, AGAIN, AGAIN, MOVE),
    Row(K.REFUSED, NEW, SAME, AGAIN, AGAIN, MOVE),
    Row(K.REMOVED_NODE, NEW, SAME, AGAIN, AGAIN, MOVE),
    Row(K.WIPED_NODE, NEW, SAME, AGAIN, AGAIN, MOVE),
    Row(K.WRONG_CLUSTER, NEW, SAME, AGAIN, AGAIN, MOVE),
    Row(K.BAD_CERTIFICATE, NEW, SAME, AGAIN, AGAIN, MOVE),
    Row(K.NO_CLUSTER, NoCluster, ConnectionLost, NoCluster, NoCluster, STAY, own=True),
    Row(K.REFUSED, RefusedError, ConnectionLost, RefusedError, RefusedError, STAY, own=True),
    Row(K.REMOVED_NODE, RemovedNode, ConnectionLost, RemovedNode, RemovedNode, STAY, own=True),
    Row(K.WIPED_NODE, WipedNode, ConnectionLost, WipedNode, WipedNode, STAY, own=True),
    Row(K.WRONG_CLUSTER, WrongCluster, ConnectionLost, WrongCluster, WrongCluster, STAY, own=True),
    Row(K.BAD_CERTIFICATE, BadCertificate, ConnectionLost, BadCertificate, BadCertificate, STAY, own=True),
    Row(K.SHUTTING_DOWN, NodeHalted, ConnectionLost, NodeHalted, NodeHalted, STAY, own=True, detail=HALTED),
    Row(K.NOT_APPLIED, ClusterHalted, ConnectionLost, ClusterHalted, ClusterHalted, STAY, detail=HALTED),
    Row(K.NOT_APPLIED, ClusterHalted, ConnectionLost, ClusterHalted, ClusterHalted, STAY, own=True, detail=HALTED),
    Row(K.SHUTTING_DOWN, NEW, SAME, AGAIN, AGAIN, MOVE, detail=HALTED),
    Row(K.OVERLOADED, MemoryFull, SAME, MemoryFull, MemoryFull, STAY, detail=MEMORY_FULL),
    Row(K.NOT_APPLIED, NotApplied, ConnectionLost, NotApplied, NotApplied, STAY),
    Row(K.PERMISSION_DENIED, PermissionDenied, ConnectionLost, PermissionDenied, PermissionDenied, STAY),
    Row(K.SESSION_EXPIRED, NEW, SessionExpired, None, None, STAY),
    Row(K.OVERLOADED, NEW, SAME, None, None, STAY, detail=CACHED_RESULTS),
    Row(K.TOO_LARGE, NEW, SAME, None, None, STAY, commands=2),
    Row(K.OVERLOADED, Overloaded, SAME, Overloaded, Overloaded, STAY),
    Row(K.TOO_LARGE, TooLarge, SAME, TooLarge, TooLarge, STAY),
    Row(K.DISK_FULL, DiskFull, SAME, DiskFull, DiskFull, STAY),
    Row(K.VERSION_NOT_ACTIVE, VersionNotActive, SAME, VersionNotActive, VersionNotActive, STAY),
    Row(K.OUTCOME_UNKNOWN, OutcomeUnknown, OutcomeUnknown, OutcomeUnknown, OutcomeUnknown, STAY),
    Row(K.CONFIG_ERROR, OutcomeUnknown, OutcomeUnknown, ConfigError, ConfigError, STAY),
    Row(K.INTERNAL, OutcomeUnknown, OutcomeUnknown, OctopiiError, OctopiiError, STAY),
    Row(K.COMMAND_ERROR, CommandError, CommandError, CommandError, CommandError, STAY),
]


def _name(row: Row) -> str:
    return f"{row.kind.name}{'-own' * row.own}{'-' * bool(row.detail)}{row.detail}{'-several' * (row.commands > 1)}"


@pytest.fixture(params=TABLE, ids=_name)
def row(request: pytest.FixtureRequest) -> Row:
    """Return each row in turn."""
    found: Row = request.param
    return found


def _model(row: Row) -> Silent:
    own = ClientLimits(
        connection=ConnectionSettings(follow_leader=False, silence_timeout=math.inf), request_timeout=1.0
    )
    return silent(limits=own, nodes=1) if row.own else silent()


def _check(model: Silent, row: Row, calls: list[int], expected: Outcome) -> None:
    """Let the last request fail, and check the outcome of its calls and the node for the next attempt."""
    address, request = model.sent[-1]
    before = len(model.sent)
    model.leader = 0  # nobody leads the client elsewhere
    if row.kind is FailureKind.SESSION_EXPIRED:
        model.leader = model.node_of(address)  # who opens another
    model.fail(row.kind, text="no", detail=row.detail)
    model.run(model.now + 0.4)
    if not isinstance(expected, str):
        for call in calls:
            error = model.outcomes[call]
            assert type(error) is expected
            if expected is ConnectionLost and not isinstance(request, Campaign):
                assert isinstance(error.__cause__, NotApplied), "the refusal is the cause"
        return
    assert not any(call in model.outcomes for call in calls)
    again = [(where, sent) for where, sent in model.sent[before:] if type(sent) is type(request)]
    assert again, "it is sent again"
    assert (again[0][0] != address) == (row.link == MOVE)
    if isinstance(request, Propose):
        tries = [sent.batch for _, sent in again if isinstance(sent, Propose)]
        numbers = (request.batch.session, request.batch.base_sequence)
        assert ((tries[0].session, tries[0].base_sequence) == numbers) == (expected == SAME)
        commands = [command for group in tries for command in group.commands]
        assert commands[: row.commands] == request.batch.commands
        if row.commands > 1 and expected == NEW:
            assert [len(group.commands) for group in tries] == [1] * row.commands
        kept = row.kind is not FailureKind.SESSION_EXPIRED
        assert (tries[0].session == request.batch.session) == kept


def test_a_proposal_that_certainly_did_not_count(row: Row) -> None:
    """The first attempt fails with this failure."""
    model = _model(row)
    calls = [model.protocol.propose([b"%d" % number], deadline=10.0) for number in range(row.commands)]
    model.run(0.5)
    _check(model, row, calls, row.certain)


def test_a_proposal_that_may_have_counted(row: Row) -> None:
    """The connection breaks during the first attempt, and the second one fails. This never raises `NotApplied`."""
    model = _model(row)
    calls = [model.protocol.propose([b"%d" % number], deadline=10.0) for number in range(row.commands)]
    model.run(0.5)
    first = model.last()
    model.leader = 0
    model.break_link(model.sent[-1][0])
    model.run(0.8)
    assert model.last().batch == first.batch
    _check(model, row, calls, row.uncertain)


def test_a_request_that_changes_nothing(row: Row) -> None:
    """It may always be repeated."""
    if row.query is not None:
        model = _model(row)
        call = model.protocol.request(StatusRequest(0), deadline=10.0)
        model.run(0.5)
        _check(model, row, [call], row.query)


def test_a_change_that_no_session_protects(row: Row) -> None:
    """It is repeated only if a node has refused it."""
    if row.change is not None:
        model = _model(row)
        call = model.protocol.request(Campaign(0), deadline=10.0)
        model.run(0.5)
        _check(model, row, [call], row.change)


def test_the_table_is_whole() -> None:
    """The table has every failure that a node can send, except those that are results."""
    assert {row.kind for row in TABLE} >= set(FailureKind) - {FailureKind.APPLY_FAILED, FailureKind.QUERY_NOT_SUPPORTED}
