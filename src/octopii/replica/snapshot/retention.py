"""Decides which earlier snapshots and log entries outlive a new snapshot. They are the node's history.

The history serves `octopii history`, a backup from before a mistake, going back to an older class, and members whose
class may not read the new snapshot. It has up to four starting points, each with the whole log after it:

- the oldest within the limits, which may be the empty state before entry 1;
- the one that will take over from it, so that a restart never leaves only a few entries;
- the previous snapshot;
- the last one of other code, however often the node has restarted since the deploy.

The history only uses disk space that the node can spare. So do the entries for an archive that is late. Those for an
archive that keeps up always stay: they are gone in a moment, and a gap would hit the deletes that free the disk.

A node with a *large state* in files, such as a database, stays under five times the size of that state:

    its files                                     1
    the newest snapshot                           1
    the next one, while it is written             1      `sql/engine/frozen.py` frees its copy meanwhile
    the log since the newest snapshot             0.5    `LOG_PER_SNAPSHOT_BYTES` in `snapshotter.py`
    one more thing of the size of the state       1

That last place goes to a replaced snapshot that a member or a backup is still reading, to a snapshot from the leader,
or to the pages of a huge transaction. The history and the older entries get what these leave. So the history has at
most one earlier snapshot, which may have to go when the next one begins. The newest snapshot then takes over.
"""

from collections.abc import Callable

from octopii.replica.apply.work import SnapshotManifest
from octopii.replica.core.apply_pipeline import ApplyPipeline
from octopii.replica.core.local_node import LocalNode
from octopii.replica.snapshot.downloads import SnapshotDownloads
from octopii.replica.snapshot.snapshot_transfer import SnapshotSender

MAX_HISTORY_INTERVALS = 2
"""The history is shorter than this many times `snapshot_every_entries`, and `snapshot_every_bytes`.

One interval and a little more lie between two periodic snapshots.
"""

MIN_KEEP_ENTRIES = 10_000
"""The default of `log_keep_entries`. A lower value asks for a short log, so routine snapshots then keep no history."""

MAX_HISTORY_SNAPSHOTS = 1000
"""Snapshots that the history may span. Their files are deleted, but each start reads their manifests."""

TAIL_PART = 0.25
"""The kept entries may have this part of the snapshot's size, so that a member that lags need not load all of it."""

SPARE_SNAPSHOTS = 2
"""The disk needs space for this many further snapshots: the next one, and one from the leader."""

LARGE_STATE_BYTES = 64 << 20
"""Size of a snapshot from which a state in files is large. The whole history of a smaller one takes little space."""

MAX_DISK_FACTOR = 4.5
"""The history of a large state ends where the node would use this many times the size of the state.

The rest up to five is for what is written during a snapshot, and for the log's free blocks.
"""


class Retention:
    """Trims the log and deletes snapshots, for one replica; see the module's docstring."""

    def __init__(
        self, node: LocalNode, pipeline: ApplyPipeline, sender: SnapshotSender, downloads: SnapshotDownloads
    ) -> None:
        self._node = node
        self._pipeline = pipeline
        self._sender = sender
        self._downloads = downloads
        self._durable = node.directory.snapshots.newest  # the last snapshot that has reached the disk
        self._untrimmed = self._durable  # that snapshot, if it may have history before it
        self._has_only_backlog = False  # whether the rest of that history has been released
        self.archive_needs: Callable[[bool], int | None] = lambda _: None
        """Gets whether the disk has space to spare. Returns the entry from which to keep the log, if any."""

    def on_durable(self, manifest: SnapshotManifest, *, is_own: bool, is_routine: bool) -> None:
        """Delete what a new snapshot replaces. One from the leader replaces all: the old state may have diverged."""
        allows_history = not is_routine or self._node.config.log_keep_entries >= MIN_KEEP_ENTRIES
        self._durable = manifest
        self._retain(manifest, has_history=is_own and allows_history, unfinished=0)

    def make_room(self, unfinished: int) -> None:
        """A snapshot begins to be written or received, so this many are `unfinished`. Keep the bound on the disk."""
        self._downloads.close_replaced()
        manifest = self._durable
        if manifest is not None and manifest is self._node.directory.snapshots.newest and self._is_large(manifest):
            self._retain(manifest, has_history=True, unfinished=unfinished)

    def _is_large(self, manifest: SnapshotManifest) -> bool:
        return self._node.directory.uses_scratch_dir and manifest.size >= LARGE_STATE_BYTES

    def _retain(self, manifest: SnapshotManifest, *, has_history: bool, unfinished: int) -> None:
        has_space = self._has_space(manifest)
        starts = self._choose(manifest) if has_history and has_space else []
        keep = self._count_kept_entries(manifest, has_space=has_space)
        if self._is_large(manifest):
            starts, keep = self._fit_into_bound(manifest, starts, keep, unfinished)
        self._trim(manifest, starts, self._backlog(has_space), keep, needs_space=not has_space)

    def _count_kept_entries(self, manifest: SnapshotManifest, *, has_space: bool) -> int:
        """Return how many entries before a snapshot stay, so that a member that lags needs no snapshot."""
        if self._node.directory.disk_space.is_low:
            return 0
        configured = self._node.config.log_keep_entries
        wants_short_log = not configured or configured < MIN_KEEP_ENTRIES
        tail_bytes = TAIL_PART * manifest.size
        if configured <= MIN_KEEP_ENTRIES and self._is_large(manifest):
            # The default number of entries may be many times as large as the state. Only a higher setting always holds.
            configured = min(configured, self._count_entries(max(tail_bytes, LARGE_STATE_BYTES)))
        if wants_short_log or not has_space:
            return configured
        return max(configured, self._count_entries(tail_bytes))

    def _count_entries(self, size: float) -> int:
        """Return how many entries of the average size fit into these bytes."""
        store = self._node.directory.store
        return int(size / max(1, store.size_from(store.last_index())))

    def release(self, *, keeps_backlog: bool = False) -> bool:
        """Delete the history and the kept entries, which may hold deleted data. Return False if there were none.

        The entries for a late archive stay only if the caller `keeps_backlog`.
        """
        manifest = self._untrimmed
        if manifest is None:
            return False
        if manifest is not self._node.directory.snapshots.newest:
            return False  # another snapshot has been recorded since, and `on_durable` will trim for that one
        if keeps_backlog and self._has_only_backlog:
            return False
        self._trim(manifest, [], self._backlog(keeps_backlog), 0, needs_space=True)
        return True

    def _has_space(self, manifest: SnapshotManifest) -> bool:
        """Whether the log can double, and further snapshots fit, before the disk is nearly full."""
        directory = self._node.directory
        needed = directory.store.size_from(directory.store.first_index()) + SPARE_SNAPSHOTS * manifest.size
        return directory.disk_space.free_bytes > self._node.config.disk_low_water_bytes + needed

    def _backlog(self, has_space: bool) -> list[int]:
        """Return the entry from which the log is kept for the archive, if there is one."""
        index, store = self.archive_needs(has_space), self._node.directory.store
        if index is None or store.size_from(max(index, store.first_index())) > self._node.config.archive_backlog_bytes:
            return []
        return [index]

    def _choose(self, manifest: SnapshotManifest) -> list[int]:
        """Return the indexes of the starting points to keep, oldest first; 0 is the empty state."""
        store, snapshots = self._node.directory.store, self._node.directory.snapshots
        max_entries = MAX_HISTORY_INTERVALS * self._node.config.snapshot_every_entries
        max_bytes = MAX_HISTORY_INTERVALS * self._node.config.snapshot_every_bytes

        def age(index: int) -> float:
            """The part of the nearest limit that a history from this index uses."""
            size = store.size_from(index + 1) - store.size_from(manifest.index + 1)
            spanned = snapshots.count_after(index)
            return max((manifest.index - index) / max_entries, size / max_bytes, spanned / MAX_HISTORY_SNAPSHOTS)

        empty_state = [0] if store.first_index() == 1 else []
        candidates = empty_state + [each.index for each in snapshots.earlier]
        starts = [index for index in candidates if index < manifest.index and age(index) < 1]
        if len(starts) <= 2:
            return starts
        oldest, *between, previous = starts
        # When the oldest start reaches a limit, this one takes over, and should then leave half of a full history.
        middle = min(between, key=lambda index: abs(age(oldest) - age(index) - 0.5))
        of_other_code = [
            each.index for each in snapshots.earlier if each.code != manifest.code and each.index in starts
        ]
        return sorted({oldest, middle, previous, *of_other_code[-1:]})

    def _fit_into_bound(
        self, manifest: SnapshotManifest, starts: list[int], keep: int, unfinished: int
    ) -> tuple[list[int], int]:
        """Return as much of `starts` and `keep` as a large state can afford. That includes at most one snapshot."""
        directory = self._node.directory
        store = directory.store
        needed = {each.file_name: each.size for each in (manifest, *self._sender.manifests, *self._downloads.manifests)}
        needed_bytes = directory.measure_scratch() + sum(needed.values()) + unfinished * manifest.size

        def fits(start: int, snapshot: SnapshotManifest = manifest) -> bool:
            """Whether there is room for a snapshot, and for the log from `start` on."""
            file_bytes = 0 if snapshot.file_name in needed else snapshot.size
            log_bytes = store.size_from(max(min(start, manifest.index - keep + 1), store.first_index()))
            # A state that has shrunk counts with its earlier size. It may have lost its rows by mistake.
            return needed_bytes + file_bytes + log_bytes <= MAX_DISK_FACTOR * max(manifest.size, snapshot.size)

        # The oldest snapshot leads to the most states. But only that of other code lets the user go back to that code.
        earlier = [each for each in directory.snapshots.earlier if each.index in starts]
        of_other_code = [each for each in earlier if each.code != manifest.code]
        for each in (*of_other_code[-1:], *earlier):
            if fits(each.index, each):
                return ([0, each.index] if 0 in starts and fits(0, each) else [each.index]), keep
        if 0 in starts and fits(0):
            return [0], keep
        # While a snapshot is unfinished, the entries since the newest one can serve a member that lags.
        may_drop_tail = unfinished and self._node.config.log_keep_entries <= MIN_KEEP_ENTRIES
        return [], (0 if may_drop_tail and not fits(manifest.index) else keep)

    def _trim(
        self, manifest: SnapshotManifest, starts: list[int], backlog: list[int], keep: int, *, needs_space: bool
    ) -> None:
        """Delete what is before a snapshot, except the history from `starts`, the `backlog`, and `keep` entries."""
        directory = self._node.directory
        # A received snapshot is durable before it is restored, so the state machine may still be behind it.
        first = min(manifest.index, self._pipeline.applied_index) - keep + 1
        if (sending := self._sender.lowest_index) is not None:
            first = min(first, sending + 1)  # the member that receives that snapshot needs the entries after it
        # The entry at a start stays too, because it has the term that a member needs.
        first = min([first, *starts, *backlog])

        kept = [each for each in directory.snapshots.earlier if each.index in starts]
        directory.store.compact(first)
        directory.snapshots.prune(manifest, kept, self._sender.files_in_use, needs_space=needs_space)
        self._untrimmed = manifest if starts or backlog or keep else None
        self._has_only_backlog = not (starts or keep)
