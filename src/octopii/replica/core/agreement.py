"""Decides whether a result may leave this node, and holds it back until the node's state is known to be the leader's.

    result of                               waits for           meanwhile
    a command                               receipt, verdict    it is held; if it is discarded, the client repeats it
    a waiting claim                         receipt, verdict    it is held; if it is discarded, the worker claims again
    a query, or a statement                 receipt             it is held; if it is discarded, the query runs again
    an early reply, or the shortcut         receipt             the query takes the ordinary way
    a request for a snapshot                receipt             it is held; if it is discarded, a new one is taken
    a stale read, subscription or download  nothing

A background query comes here only when the entries that it may have read are applied (`calls/background.py`).

`integrity/receipts.py` and `integrity/verdicts.py` report how far the node agrees. A new way out needs a case in
`tests/replica/calls/test_ways_out.py`.
"""

import math
from collections import deque
from collections.abc import Callable
from typing import Final

import msgspec

from octopii.replica.apply.receipts import Contradiction, ReceiptState
from octopii.replica.apply.write_digests import Comparison

_Action = Callable[[], None]


class HeldResult(msgspec.Struct, frozen=True):
    """A result that waits for the receipt of entry `index`. At most one of its two functions is called."""

    index: int
    send: _Action
    discard: _Action
    deadline: float = math.inf


class Agreement:
    """Holds, releases and discards the results of one node.

    `holds_reads` and `holds_commands` are attributes, because every call reads one of them.
    """

    def __init__(self) -> None:
        self.receipts: ReceiptState = ReceiptState()
        self.contradiction: Contradiction | None = None
        self.holds_reads: bool = False
        """Whether what is read from the applied state has to wait."""
        self.holds_commands: bool = False
        """Whether the results of the entries that were just applied have to wait."""
        self.awaited_index: int = 0
        """The entry whose receipt would confirm the applied state; 0 if it is confirmed."""
        self.awaited_verdict: Comparison | None = None
        """The own digests at the newest applied entry that lacks its verdict."""
        self.restores: int = 0
        """How often the state was replaced. Nothing can confirm what was read from an earlier one."""
        self._agreed_index = math.inf  # callers may learn the state up to this entry

        # A leader that lags with its receipts or verdicts stops proposing (`MAX_UNAPPLIED_BYTES`), which limits the
        # commands. `MAX_UNAGREED` limits the queries, and a snapshot serves at most `MAX_WAITING_REQUESTS` requests.
        self._before_verdict = deque[tuple[int, HeldResult]]()  # commands, each with the entry that needs the verdict
        self._commands = deque[HeldResult]()
        self._snapshots = deque[HeldResult]()
        self.queries: Final = deque[HeldResult]()
        """The oldest comes first. Other parts only look at them."""

    def covers(self, index: int) -> bool:
        """Whether callers may learn the state after this applied entry."""
        return index <= self._agreed_index

    # --- holding ------------------------------------------------------------------------------------------------------

    def hold_command(self, send: _Action, discard: _Action) -> None:
        """Keep the result of a batch that was just applied."""
        held = HeldResult(self.awaited_index, send, discard)
        if self.awaited_verdict is None:
            self._commands.append(held)
        else:
            self._before_verdict.append((self.awaited_verdict.index, held))

    def hold_queries(self, send: _Action, discard: _Action, deadline: float) -> None:
        """Keep results that were read from the applied state."""
        self.queries.append(HeldResult(self.awaited_index, send, discard, deadline))

    def hold_snapshot(self, index: int, send: _Action, discard: _Action) -> None:
        """Keep the reply that names the snapshot at this entry, or send it at once if it need not wait."""
        self._snapshots.append(HeldResult(index, send, discard))
        self._release()

    # --- releasing ----------------------------------------------------------------------------------------------------

    def on_receipts(self, agreed_index: float, awaited_index: int) -> None:
        """The node agrees with the leader's receipts up to `agreed_index`; infinite if none is awaited."""
        self._agreed_index = agreed_index
        self.awaited_index = awaited_index
        self.holds_reads = awaited_index > 0
        self.holds_commands = self.holds_reads or self.awaited_verdict is not None
        self._release()

    def _release(self) -> None:
        for queue in (self._commands, self.queries, self._snapshots):
            while queue and queue[0].index <= self._agreed_index:
                queue.popleft().send()

    def await_verdict(self, awaited: Comparison | None) -> None:
        """Hold the results of commands from now on until this comparison has its verdict. With None, hold no more."""
        self.awaited_verdict = awaited
        self.holds_commands = self.holds_reads or awaited is not None

    def on_verdict(self, index: int) -> None:
        """The node agrees with the verdict on this entry."""
        while self._before_verdict and self._before_verdict[0][0] <= index:
            _, held = self._before_verdict.popleft()
            self._commands.append(held)  # the result may be of a later entry, which only its receipt covers
        self._release()

    # --- discarding ---------------------------------------------------------------------------------------------------

    def on_restored(self, receipts: ReceiptState) -> None:
        """A snapshot has replaced the state. No later receipt or verdict says anything about the held results."""
        self.receipts = receipts
        self.contradiction = None
        self.restores += 1
        self._commands += (held for _, held in self._before_verdict)
        self._before_verdict.clear()
        for queue in (self._commands, self.queries, self._snapshots):
            _discard(queue)

    def discard_queries(self) -> None:
        """Give up the results of queries, because their receipt may not come in time."""
        _discard(self.queries)

    def forget_commands(self) -> None:
        """Drop the results of commands, whose callers are told that the outcome is unknown."""
        self._before_verdict.clear()
        self._commands.clear()


def _discard(queue: deque[HeldResult]) -> None:
    while queue:
        queue.popleft().discard()
