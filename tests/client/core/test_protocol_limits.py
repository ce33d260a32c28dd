"""The limits of the client protocol: its window, and what fits a frame."""

import pytest

from octopii.client.core.protocol import ClientLimits
from octopii.client.core.session import REQUEST_BYTES
from octopii.errors import (
    CallTimeout,
    Overloaded,
    TooLarge,
)
from octopii.wire.entries import CommandBatch
from octopii.wire.requests import (
    Consistency,
    FailureKind,
    ProposeMinVersion,
    Query,
    encode_request,
)
from tests.client.model_cluster import cluster, node_settings, proposals, silent


def test_the_window_makes_calls_wait() -> None:
    """Calls beyond the window are sent when results arrive."""
    model = cluster(limits=ClientLimits(session_window_calls=10, max_batch_commands=4, request_timeout=1.0))
    calls = [model.protocol.propose([b"%d" % number], deadline=30.0) for number in range(35)]
    model.run(20.0)
    assert [model.outcomes[call] for call in calls] == [[b"ok:%d" % number] for number in range(35)]
    for request in proposals(model):
        group = request.batch
        assert len(group.commands) <= 4
        assert group.base_sequence + len(group.commands) - group.acked <= 10


def test_the_window_counts_bytes() -> None:
    """The window is limited in bytes too. A command that exceeds it is sent alone."""
    model = silent(limits=ClientLimits(session_window_bytes=100, max_batch_bytes=1000))
    for size in (60, 60, 500):
        model.protocol.propose([bytes(size)], deadline=30.0)
    model.run(0.5)
    assert [len(request.batch.commands[0]) for request in proposals(model)] == [60]
    model.silent = False
    model.serve(*model.sent[-1])
    model.run(3.0)
    assert [len(request.batch.commands[0]) for request in proposals(model)] == [60, 60, 500]
    assert len(model.outcomes) == 3


def test_too_many_calls_are_overloaded_at_once() -> None:
    """The number and the bytes of waiting calls are limited. The error names the limit."""
    model = cluster(limits=ClientLimits(max_pending_calls=2, max_pending_bytes=100))
    protocol = model.protocol
    protocol.propose([bytes(90)], deadline=5.0)
    with pytest.raises(Overloaded) as caught:
        protocol.propose([bytes(20)], deadline=5.0)
    assert caught.value.limit == "max_pending_bytes"
    protocol.propose([b""], deadline=5.0)
    with pytest.raises(Overloaded) as caught:
        protocol.propose([b""], deadline=5.0)
    assert caught.value.limit == "max_pending_calls"
    model.run(1.0)
    protocol.propose([bytes(90)], deadline=5.0)


def test_a_batch_beyond_the_window_is_too_large() -> None:
    """It could never be sent, so it fails at once."""
    model = cluster(limits=ClientLimits(session_window_calls=10))
    with pytest.raises(TooLarge):
        model.protocol.propose([b""] * 11, deadline=5.0)


@pytest.mark.parametrize(
    ("name", "is_single", "refuses_batch", "refuses_query"),
    [
        ("max_frame_bytes", True, True, True),
        ("max_command_bytes", True, False, True),
        ("max_batch_bytes", True, True, False),
    ],
)
def test_what_is_too_large_for_the_node_is_not_sent(
    name: str, is_single: bool, refuses_batch: bool, refuses_query: bool
) -> None:
    """The node has announced its limits, so the call fails at once, however slow the connection. Others continue."""
    model = silent()
    model.settings = node_settings(**{name: 1000})
    large = model.protocol.propose([bytes(2000)], deadline=10.0)
    batch = model.protocol.propose([bytes(90)] * 20, deadline=10.0)
    query = model.protocol.query([bytes(2000)], consistency=Consistency.STALE, deadline=10.0)
    small = model.protocol.propose([bytes(500)], deadline=10.0)
    model.run(0.5)
    for call, size, what, is_refused in (
        (large, 2000, "a command of 2000 bytes exceeds", is_single),
        (batch, 1800, "20 commands of 1800 bytes exceed", refuses_batch),
        (query, 2000, "a command of 2000 bytes exceeds", refuses_query),
    ):
        error = model.outcomes.get(call)
        if not is_refused:
            assert error is None
            continue
        assert isinstance(error, TooLarge)
        assert (error.size, error.limit) == (size, 1000)
        assert str(error) == f"{what} the nodes' {name} = 1000; send the data in parts (see docs/data.md)"
    assert proposals(model)[-1].batch.commands == [bytes(500)]
    assert max(len(command) for request in proposals(model) for command in request.batch.commands) <= 1000
    assert small not in model.outcomes
    assert any(isinstance(request, Query) for _, request in model.sent) is not refuses_query


def test_calls_that_fit_no_frame_together_go_alone() -> None:
    """Each fits into its own frame, so they are sent one by one, in order."""
    model = cluster()
    model.settings = node_settings(max_frame_bytes=1000)
    calls = [model.protocol.propose([b"%d" % number + bytes(600)], deadline=10.0) for number in range(3)]
    model.run(1.0)
    assert [model.outcomes[call] for call in calls] == [[b"ok:%d" % number + bytes(600)] for number in range(3)]
    assert [len(request.batch.commands) for request in proposals(model)] == [1, 1, 1]


@pytest.mark.parametrize("length", [1, 255, 256, 65_535, 65_536])
def test_what_is_sent_fits_a_frame_and_what_is_refused_does_not(length: int) -> None:
    """The calculated size is the encoded one, except for a few bytes per request."""
    for count in (1, 2, 300):
        group = CommandBatch(session=2**60, base_sequence=2**60, acked=2**60, commands=[bytes(length)] * count)
        size = len(encode_request(ProposeMinVersion(2**60, group, 2**60)))
        for frame, fits in ((size + REQUEST_BYTES, True), (size - 1, False)):
            model = cluster()
            model.settings = node_settings(max_frame_bytes=frame, max_batch_bytes=2 * frame)
            call = model.protocol.propose([bytes(length)] * count, deadline=10.0)
            model.run(1.0)
            assert isinstance(model.outcomes[call], list if fits else TooLarge), (count, frame)


def test_a_try_that_was_lost_leaves_the_outcome_open_whatever_the_next_node_reads() -> None:
    """A node with a smaller limit cannot know that the earlier attempt was not applied."""
    model = silent()
    call = model.protocol.propose([bytes(2000)], deadline=10.0)
    model.run(0.5)
    model.last()
    model.settings = node_settings(max_frame_bytes=1000)
    model.break_link(model.sent[-1][0])
    model.run(12.0)
    assert isinstance(model.outcomes[call], CallTimeout)


def test_calls_that_are_too_large_together_go_alone() -> None:
    """If a node refuses a batch as too large, its calls are sent alone, and only one that is too large fails."""
    model = silent()
    calls = [model.protocol.propose([b"%d" % number], deadline=10.0) for number in range(3)]
    model.run(0.5)
    model.fail(FailureKind.TOO_LARGE)
    model.silent = False
    model.run(3.0)
    assert [model.outcomes[call] for call in calls] == [[b"ok:0"], [b"ok:1"], [b"ok:2"]]
    assert [len(request.batch.commands) for request in proposals(model)] == [3, 1, 1, 1]
    model.silent = True
    large = model.protocol.propose([b"large"], deadline=10.0)
    model.run(3.5)
    model.fail(FailureKind.TOO_LARGE)
    model.run(4.0)
    assert isinstance(model.outcomes[large], TooLarge)
