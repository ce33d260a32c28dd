"""Lets idempotency keys and sessions expire in a cluster without writes, when their room is needed.

Both are only deleted by log entries. Without any, a warning about their limits would never end, and neither would a
refusal of writes that they have caused.
"""

from collections.abc import Callable

from octopii.replica.calls.shortage import Shortage
from octopii.replica.core.group import Core
from octopii.replica.core.usage import NEARLY_FULL_PART
from octopii.store.idempotency import MAX_RESULT_BYTES
from octopii.wire.entries import Compact, EntryItem, ExpireLeases


class IdleExpiry:
    """A duty of the leader; see the module's docstring."""

    def __init__(self, core: Core, shortage: Shortage, propose: Callable[[EntryItem], None]) -> None:
        self._core = core
        self._shortage = shortage
        self._propose = propose
        self._next_compaction = core.node.clock.now
        self.many_sessions: float = NEARLY_FULL_PART * core.node.config.max_sessions
        """Without more sessions than these, and without idempotency keys, `tick` has nothing to do."""

    def tick(self) -> None:
        """Write an entry if that deletes something, unless entries are on their way anyway."""
        node, pipeline = self._core.node, self._core.pipeline
        if pipeline.applied_index < node.raft.last_index or node.availability.write_refusal is not None:
            return
        keys, config = pipeline.idempotency_usage, node.config
        part = max(keys.keys / config.max_idempotency_keys, keys.result_bytes / MAX_RESULT_BYTES)
        is_needed = part > NEARLY_FULL_PART or self._shortage.error is not None
        if is_needed and keys.next_expiry_ns < self._core.replicated_clock.read().monotonic:
            self._propose(ExpireLeases(node.raft.term, []))
        elif pipeline.sessions > self.many_sessions and node.clock.now >= self._next_compaction:
            self._next_compaction = node.clock.now + config.compact_interval
            self._propose(Compact())
