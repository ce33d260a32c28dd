"""Takes this replica's receipts on the apply thread, and compares them with those in the log.

A `Receipt` is a short form of the running digests (`write_digests.py`). A replica takes one after each entry with the
user's commands or a compaction. It stays *open* until the log has the leader's receipt for that entry or a later one.
`integrity/receipts.py` decides what a node may answer meanwhile.
"""

import msgspec
from msgspec.structs import replace
from xxhash import xxh32_intdigest

from octopii.replica.apply.write_digests import WriteDigests, describe_effects
from octopii.wire.entries import FieldDigests, Receipt, ResultChecks

_MASK = (1 << 32) - 1

_encode = msgspec.msgpack.Encoder().encode


class Contradiction(msgspec.Struct, frozen=True):
    """The entries `first` to `last` have had a different effect here than entry `logged_at` says.

    `keys` are those of the digests of writes that differ. `skipped` are the entries that were skipped before.
    """

    first: int
    last: int
    logged_at: int
    keys: list[str]
    has_other_outcomes: bool
    skipped: frozenset[int] = frozenset()

    @property
    def differences(self) -> str:
        """What differs, in words."""
        return describe_effects(self.keys, has_other_outcomes=self.has_other_outcomes) or "earlier writes"


class ReceiptState(msgspec.Struct, array_like=True, frozen=True):
    """What a snapshot keeps of the receipts."""

    checks: ResultChecks = ResultChecks.MAJORITY
    open: tuple[Receipt, ...] = ()
    """The own receipts that no logged one covers yet, oldest first. `MAX_UNAPPLIED_ENTRIES` limits them."""
    accepted_at: int = 0
    """The last entry with `AcceptReplay`; 0 if there is none."""


class ReceiptBook:
    """The receipts of one replica."""

    def __init__(self, writes: WriteDigests) -> None:
        self._writes = writes
        self._digests: FieldDigests | None = None  # the next four attributes are derived from this object
        self._starts: dict[str, tuple[str, int]] = {}  # by key of the tally: the key and the value of its digest
        self._values: dict[str, int] = {}  # by key: the digest, including the tally
        self._ids: dict[str, int] = {}  # by key: what stands for it and its baseline in a receipt
        self._columns = 0
        self._written_at: dict[str, int] = {}  # by key: the last open receipt in which it has changed
        self.state: ReceiptState = ReceiptState()
        """It is replaced, never changed: the node's thread reads it."""
        self.contradiction: Contradiction | None = None
        """The first one since the last snapshot or `AcceptReplay`."""
        self.checked_index: int = 0
        """The last entry at which this replica has agreed with a logged receipt in every digest."""

    def take(self, index: int, results_digest: int) -> None:
        """Open the receipt for the entry that was just applied."""
        if self._digests is not self._writes.digests:
            self._read_digests()
        values = self._values
        for field, written in (self._writes.tally.sums or {}).items():
            if field in self._starts:
                key, start = self._starts[field]
                value = (start + written) & _MASK
                if value != values[key]:
                    values[key] = value
                    self._written_at[key] = index

        recent = {}
        for key in self._written_at:
            recent[self._ids[key]] = values[key]
        total = xxh32_intdigest(_encode([*values.values()]))
        receipt = Receipt(index, results_digest & _MASK, self._columns, total, recent)
        self.state = replace(self.state, open=(*self.state.open, receipt))

    def _read_digests(self) -> None:
        """Use the newest baseline of each field. Members that share any baseline share that one."""
        self._digests = self._writes.digests
        self._starts = {}
        self._values = {}
        self._ids = {}
        for field, key in self._writes.keys.items():
            baseline, digest = max(self._digests[key].items())
            self._starts[field] = key, digest
            self._values[key] = digest & _MASK
            self._ids[key] = xxh32_intdigest(key.encode(), baseline & _MASK)
        self._columns = xxh32_intdigest(_encode(self._ids))

    def check(self, right: Receipt, logged_at: int, skipped: frozenset[int] = frozenset()) -> None:
        """Apply a logged receipt. It closes the open ones up to its entry."""
        receipts = self.state.open
        closed = 0
        for own in receipts:
            if own.index > right.index:
                break
            closed += 1
        if not closed:
            return  # an earlier receipt or `AcceptReplay` has closed them, or this replica has run no command

        # Digests are running ones, so only the newest of the closed receipts is compared, and only if it is for the
        # same entry. The first contradiction stays, because it tells where the difference began.
        own = receipts[closed - 1]
        if own.index == right.index and self.contradiction is None:
            if own != right and own.contradicts(right):
                keys = self._find_differing(own, right)
                has_other_outcomes = own.results != right.results
                first = receipts[0].index
                self.contradiction = Contradiction(first, own.index, logged_at, keys, has_other_outcomes, skipped)
            elif own.columns == right.columns:
                # With other fields or baselines, the two receipts compare only in part. That halts nobody, but it does
                # not confirm a replay either.
                self.checked_index = own.index

        self.state = replace(self.state, open=receipts[closed:])
        for key, index in [*self._written_at.items()]:
            if index <= right.index:
                del self._written_at[key]

    def _find_differing(self, own: Receipt, right: Receipt) -> list[str]:
        self._read_digests()  # a replica that has just restored a snapshot has taken no receipt yet
        ids = self._ids
        if own.columns != right.columns and self.state.open[0].index == self.state.accepted_at:
            # The receipt for `AcceptReplay` also lists fields that nothing has written, and that the leader may lack.
            ids = {key: each for key, each in ids.items() if each in right.recent}
        return [key for key, each in ids.items() if own.recent.get(each) != right.recent.get(each)]

    def set_checks(self, checks: ResultChecks) -> None:
        """Apply a change of the cluster's `result_checks`. The open receipts still wait for the leader's."""
        self.state = replace(self.state, checks=checks)

    def accept_replay(self, index: int) -> None:
        """Apply `AcceptReplay`. The receipt for this entry takes the place of all earlier ones."""
        self.restore(ReceiptState(self.state.checks, accepted_at=index))

    def list_all_digests(self, index: int) -> None:
        """Put every digest into the receipt for this entry. Members with different fields compare only listed ones."""
        self._written_at = dict.fromkeys(self._writes.keys.values(), index)

    def restore(self, saved: ReceiptState) -> None:
        """Continue from a snapshot. No member takes one while it contradicts a receipt."""
        self.state = saved
        self.contradiction = None
        self._written_at = {}
