"""Results that do not fit into one frame."""

import random

import pytest

from octopii.client.core.endpoints import Disconnect
from octopii.client.core.inflight import SendRequests
from octopii.client.core.protocol import ClientProtocol, FinishedCalls
from octopii.wire import requests as parts
from octopii.wire.entries import ApplyFailedResult, CommandErrorResult, CommandResult
from octopii.wire.frames import DEFAULT_MAX_FRAME_BYTES, FrameDecoder
from octopii.wire.requests import (
    MAX_REPLY_BYTES,
    MAX_RESULT_BYTES,
    Consistency,
    Done,
    OpenSessionReply,
    Propose,
    ProposeReply,
    Query,
    QueryReply,
    Reply,
    Request,
    decode_reply,
    encode_replies,
)


def through_frames(replies: list[Reply]) -> list[Reply]:
    """Return the replies as a client decodes them, or raise the error of the decoder."""
    frames = FrameDecoder().feed(b"".join(encode_replies(replies)))
    return [decode_reply(payload) for _, payload in frames]


def test_short_results_are_one_reply() -> None:
    """Short results are not split."""
    replies: list[Reply] = [
        ProposeReply(1, [b"a", CommandErrorResult("no")]),
        Done(2),
        QueryReply(3, [b"x" * 1000]),
    ]
    assert through_frames(replies) == replies


@pytest.mark.slow
def test_long_results_are_cut_and_lose_nothing() -> None:
    """Each part fits into a frame, the order is kept, and only the last part is marked as such."""
    rng = random.Random(1)
    sizes = rng.sample([0, 100, 5000, 100_000, 3_000_000, 5_000_000] * 3, 18)
    results: list[CommandResult] = [b"a" * size for size in sizes]
    results += [CommandErrorResult("e" * 4000)] * 3000
    for kind in (ProposeReply, QueryReply):
        frames = list(encode_replies([kind(7, results)]))
        assert max(map(len, frames)) < DEFAULT_MAX_FRAME_BYTES
        cut = through_frames([kind(7, results)])
        assert len(cut) > 6
        assert all(isinstance(part, kind) and part.request_id == 7 for part in cut)
        assert [part.more for part in cut if isinstance(part, kind)] == [True] * (len(cut) - 1) + [False]
        assert [result for part in cut if isinstance(part, kind) for result in part.results] == results


def test_a_result_that_fits_no_frame_is_an_error_in_its_place() -> None:
    """The other calls of the batch get their results. The largest result that fits is returned too."""
    results: list[CommandResult] = [b"a", b"b" * (MAX_RESULT_BYTES + 1), b"c" * MAX_RESULT_BYTES, b"d"]
    found = [result for part in through_frames([ProposeReply(1, results)]) for result in part.results]  # type: ignore[union-attr]
    assert found[0] == b"a"
    assert isinstance(found[1], ApplyFailedResult)
    assert found[1].exception == parts.TOO_LARGE
    assert str(MAX_RESULT_BYTES) in found[1].text
    assert found[2:] == results[2:]


class ConnectedClient:
    """A machine with a link that is up, and a session; the node's replies are written by hand."""

    def __init__(self) -> None:
        self.protocol = ClientProtocol(["a:1"], rng=random.Random(1))
        self.results: dict[int, object] = {}
        self.left = False

    def sent(self, now: float) -> list[Request]:
        """Poll, note results, and return the requests."""
        requests: list[Request] = []
        for action in self.protocol.poll(now):
            if isinstance(action, SendRequests):
                requests += action.requests
            elif isinstance(action, FinishedCalls):
                self.results |= dict(action.results)
            self.left = self.left or isinstance(action, Disconnect)
        return requests

    def propose(self, count: int) -> tuple[list[int], int]:
        """Calls under way as one group; returns their ids and the request's number."""
        calls = [self.protocol.propose([b"%d" % number], deadline=100.0) for number in range(count)]
        self.sent(0.0)
        self.protocol.connected("a:1", node_id=1, now=0.0)
        (opening,) = self.sent(0.0)
        self.protocol.receive("a:1", OpenSessionReply(opening.request_id, 5), 0.0)
        (request,) = self.sent(0.0)
        assert isinstance(request, Propose)
        return calls, request.request_id


def test_a_client_puts_the_parts_together() -> None:
    """Calls end when the last part has arrived, and each gets its own result. Queries too."""
    link = ConnectedClient()
    calls, number = link.propose(3)
    link.protocol.receive("a:1", ProposeReply(number, [b"0"], more=True), 1.0)
    link.protocol.receive("a:1", ProposeReply(number, [b"1"], more=True), 2.0)
    link.sent(2.0)
    assert link.results == {}
    link.protocol.receive("a:1", ProposeReply(number, [b"2"]), 3.0)
    assert link.sent(3.0) == []
    assert link.results == {call: [b"%d" % place] for place, call in enumerate(calls)}
    query = link.protocol.query([b"x", b"y"], consistency=Consistency.STALE, deadline=100.0)
    (request,) = link.sent(3.0)
    assert isinstance(request, Query)
    link.protocol.receive("a:1", QueryReply(request.request_id, [b"x"], more=True), 4.0)
    link.protocol.receive("a:1", QueryReply(request.request_id, [b"y"]), 5.0)
    link.sent(5.0)
    assert link.results[query] == [b"x", b"y"]


def test_parts_that_keep_coming_keep_a_result_alive() -> None:
    """The timeout starts again with each part. After a broken connection, earlier parts are dropped."""
    link = ConnectedClient()
    calls, number = link.propose(2)
    link.protocol.receive("a:1", ProposeReply(number, [b"0"], more=True), 4.0)
    link.protocol.tick(8.0)
    assert link.sent(8.0) == [], "the first try is not given up"
    link.protocol.disconnected("a:1", now=8.5)
    link.protocol.tick(12.0)
    link.sent(12.0)
    link.protocol.connected("a:1", node_id=1, now=12.0)
    (again,) = link.sent(12.0)
    assert isinstance(again, Propose)
    link.protocol.receive("a:1", ProposeReply(number, [b"old"]), 13.0)
    link.protocol.receive("a:1", ProposeReply(again.request_id, [b"0", b"1"]), 13.0)
    link.sent(13.0)
    assert link.results == {calls[0]: [b"0"], calls[1]: [b"1"]}


def test_a_node_that_never_stops_answering_is_left() -> None:
    """More results than calls are an error, and are not stored."""
    link = ConnectedClient()
    _, number = link.propose(2)
    for _ in range(3):
        link.protocol.receive("a:1", ProposeReply(number, [b"0"], more=True), 1.0)
    link.sent(1.0)
    assert link.left
    assert link.results == {}


def test_a_part_is_well_below_a_frame() -> None:
    """So there is always space for one more result in a part."""
    assert MAX_REPLY_BYTES * 2 < DEFAULT_MAX_FRAME_BYTES
    assert MAX_RESULT_BYTES < DEFAULT_MAX_FRAME_BYTES
