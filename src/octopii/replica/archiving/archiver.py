"""`Archiver`: lets a node upload while it leads with the active program, and tells operators how far the archive is."""

import math
import shlex
from collections import deque
from functools import partial

from octopii.base.network import is_wildcard
from octopii.replica.archiving import tasks
from octopii.replica.archiving.lanes import Lane
from octopii.replica.archiving.layout import Generation, Store
from octopii.replica.archiving.uploader import GAP, SURVEY_SECONDS, Destination, Phase, Uploader
from octopii.replica.cluster.histories import HistoryCheck
from octopii.replica.core.group import Core
from octopii.replica.deploy.standby import Standby
from octopii.replica.disk.tasks import RunTask
from octopii.replica.disk.times import to_milliseconds
from octopii.replica.snapshot.group import SnapshotGroup

LATE_SECONDS = 10.0
"""Seconds beyond `archive_interval` after which a late archive causes a warning.

A disk that is short of space waits this long for the entries that it would delete.
"""

LATE_SNAPSHOT_SECONDS = 600.0
"""Seconds after which a snapshot that has not arrived causes a warning, even if the entries do."""

EVENT_WARNING_SECONDS = 3600.0
"""Seconds for which an event such as a gap is a warning. It has no end, but an alert has to notice it."""

PRUNE_SECONDS = 900.0
"""Seconds between two prunings, whether the node leads meanwhile or not. Each uses the earliest date of that time.

So a clock that is ahead for a shorter time deletes nothing, and time synchronization has some minutes after a boot.
"""

MAX_ARRIVALS = 256
"""Times of waiting entries that are remembered. Later entries count as old as the last of these."""


class Archiver:
    """The archive of one replica. It does nothing until the driver has called `connect`."""

    def __init__(self, core: Core, snapshots: SnapshotGroup, standby: Standby, histories: HistoryCheck) -> None:
        self._core, self._node, self._snapshots, self._standby = core, core.node, snapshots, standby
        self._histories = histories
        self._to: Destination | None = None
        self._uploader: Uploader | None = None
        self._arrivals: deque[tuple[int, float]] = deque()  # entries up to an index have been applied since a time
        self._hurries = False
        self._awaited: tuple[int, float] | None = None  # the disk waits for the entries up to an index until a time
        self._prune_at, self._earliest_date, self._has_pruned = core.node.clock.now + PRUNE_SECONDS, math.inf, False
        self._gaps = 0
        self._events: dict[str, tuple[str, float]] = {}  # the text of each such warning, and its end
        self.is_connected: bool = False

    def connect(self, store: Store, run: RunTask, *, hash_seed: int | None, skip_entries: frozenset[int]) -> None:
        """Begin to archive. `hash_seed` is that of this process; None if it is a random one."""

        def lane(max_pause: float) -> Lane:
            return Lane(self._node.clock, run, self.step, max_pause=max_pause)

        snapshots, code = self._node.directory.snapshots, self._node.directory.program.code
        others = [each for each in (*snapshots.earlier, snapshots.newest) if each is not None and each.code != code]
        self._to = Destination(
            store=store,
            log=lane(2.0),
            snapshots=lane(30.0),
            pruning=lane(SURVEY_SECONDS),
            started_at=self._node.clock.now,
            hash_seed=hash_seed,
            skip_entries=skip_entries,
            other_code=others[-1] if others else None,
            moved_index=self._node.directory.store.last_index() if self._has_moved() else 0,
        )
        self._snapshots.retention.archive_needs = self._needed_index
        self.is_connected = True

    def _has_moved(self) -> bool:
        """Whether the settings share no address with the log. A leader soon writes the new addresses into the log."""
        config = self._node.config
        in_log = {each.address for each in self._node.directory.membership.members.by_id.values()}
        in_settings = {config.effective_advertise_addr, *config.members, *config.peers.values()}
        if len(in_settings) == 1 < len(in_log) or is_wildcard(config.effective_advertise_addr):
            return False  # the settings do not say where the members are
        return any(in_log) and in_log.isdisjoint(in_settings)

    def _needed_index(self, has_space: bool) -> int | None:
        """Return the entry from which a new snapshot has to leave the log for the archive; None if it may trim all."""
        if self._uploader is None:
            return None
        index = self._uploader.needed_index
        newest = self._node.directory.snapshots.newest
        if has_space or newest is None:
            return index
        if index >= newest.index:
            return None  # the snapshot covers no entry that the archive lacks
        # The disk is short of space. An archive that works has these entries in a moment, and so avoids a gap. But one
        # that is out of reach must not fill the disk, so the wait has an end, which further snapshots do not put off.
        now = self._node.clock.now
        if self._awaited is None:
            self._awaited = (newest.index, now + LATE_SECONDS)
        _, deadline = self._awaited
        return index if now < deadline else None

    def tick(self) -> None:
        """Advance the time."""
        if self.is_connected:
            replicated = to_milliseconds(self._core.replicated_clock.read()) or math.inf  # unknown in an empty node
            self._earliest_date = min(self._earliest_date, replicated, self._node.clock.utc // 1_000_000)
        if self._uploader is not None:
            self._uploader.tick()
        self.step()

    def step(self) -> None:
        """Follow the role of the node, and start the uploads that are due."""
        to = self._to
        if to is None or not self.is_connected:
            return
        applied_index = self._core.pipeline.applied_index
        self._follow_role(to, applied_index)
        uploader = self._uploader
        if uploader is None:
            return

        if self._awaited is not None and uploader.archived_index >= self._awaited[0]:
            self._awaited = None
        # Neither a stop nor a disk that is short of space can wait for the end of `archive_interval`.
        uploader.step(hurries=self._hurries or self._awaited is not None)
        self._maybe_prune(to, uploader.confirmed_generation)

        if self._may_discard(uploader):
            self._uploader = None
            self._arrivals.clear()
        else:
            self._update_arrivals(applied_index, uploader.archived_index)

    def _follow_role(self, to: Destination, applied_index: int) -> None:
        """Begin an uploader for each term in which the node leads and serves. Let the uploader finish afterwards."""
        node = self._node
        availability = node.availability
        running = self._uploader
        if running is not None and running.phase is Phase.FINISHING:
            running = None  # an uploader never leaves that phase, so a node that leads again needs a new uploader
        has_applied_own_term = self._standby.term == node.raft.term
        if node.leadership.is_leader and availability.refusal is None and has_applied_own_term:
            if running is None or running.term != node.raft.term:
                self._begin(to)
        elif running is not None:
            # A node that was deposed, stops or halts has acknowledged entries that the archive may still lack.
            may_upload_rest = availability.exclusion is None and availability.unconfirmed is None
            running.finish(applied_index if may_upload_rest else running.archived_index)

    def _may_discard(self, uploader: Uploader) -> bool:
        """Whether the uploader of a former leader is no longer needed.

        An uploader whose last upload has failed `is_done` too. While entries are missing, that uploader stays and tries
        again, until another leader is known and takes over. A node that is stopping does not rely on a successor: it
        keeps trying, and `close` warns of the entries that are still missing.
        """
        if not uploader.is_done:
            return False
        node = self._node
        has_successor = node.leadership.leader not in (0, node.config.node_id)
        if has_successor and not node.availability.is_stopping:
            return True
        return not self._missing

    def _update_arrivals(self, applied_index: int, archived_index: int) -> None:
        """Record since when the applied entries have been waiting for their upload, which is the basis of `age`."""
        arrivals = self._arrivals
        if not arrivals or arrivals[-1][0] < applied_index:
            since = self._node.clock.now
            if len(arrivals) == MAX_ARRIVALS:
                _, since = arrivals.pop()  # the new entries join the last record, and count as that old
            arrivals.append((applied_index, since))
        while arrivals and arrivals[0][0] <= archived_index:
            arrivals.popleft()

    def _begin(self, to: Destination) -> None:
        if self._uploader is not None:
            self._uploader.finish(0)
        for lane in (to.log, to.snapshots, to.pruning):
            lane.reset()
        self._awaited = None
        snapshotter = self._snapshots.snapshotter
        self._uploader = Uploader(self._core, snapshotter, self._standby, self._histories, to, self._on_event)

    def _maybe_prune(self, to: Destination, current: Generation | None) -> None:
        """Prune if that is due. A process may end before then, so it begins with what the archive shows to be old."""
        is_due = self._node.clock.now >= self._prune_at
        if current and to.pruning.is_free and (is_due or not self._has_pruned) and self._earliest_date < math.inf:
            retention_ms = self._node.config.archive_retention * 1000
            cutoff = int(self._earliest_date - retention_ms)
            # Before the first interval has passed, the date may be that of a clock that is wrong since the boot.
            min_age = 0 if is_due else retention_ms + tasks.MAX_STEP_MS
            to.pruning.start(partial(tasks.prune, to.store, current, cutoff, min_age), self._on_pruned)

    def _on_pruned(self, _: None) -> None:
        self._prune_at = self._node.clock.now + PRUNE_SECONDS
        self._earliest_date = math.inf
        self._has_pruned = True

    def _on_event(self, key: str, text: str) -> None:
        if key == GAP:
            self._gaps += 1
        self._events[key] = text, self._node.clock.now + EVENT_WARNING_SECONDS

    @property
    def _missing(self) -> range:
        """The entries that this node has to upload, as far as it knows."""
        if (uploader := self._uploader) is None:
            return range(0)
        last = min(uploader.final_index, self._core.pipeline.dispatched_index)
        return range(uploader.archived_index + 1, int(last) + 1)

    def flush(self) -> bool:
        """For a stop: upload at once, and retry soon. Return whether there is nothing more to wait for."""
        if self._to is None:
            return True
        self._hurries = True
        self._to.log.hurry()
        self._to.snapshots.hurry()
        self.step()
        return self._uploader is None or not self._missing or (self._uploader.is_done and self._to.log.error is None)

    def close(self) -> None:
        """Start nothing more, give up a snapshot that is on its way, and warn of the entries that are missing."""
        if self._to is not None and self.is_connected and (missing := self._missing):
            self._node.logger.warning(
                "stops although the archive %s may lack entries %s to %d (%s); unless another leader uploads them, "
                "start the cluster again when the archive works, or save this node's state for a restore: run "
                "octopii snapshot export %s FILE with the --state-machine of this node",
                self._to.store.location,
                missing[0] if missing[0] > 1 else "up",  # a node that has not reached the archive cannot know
                missing[-1],
                self._error or "the upload has not finished",
                shlex.quote(str(self._node.config.effective_data_dir)),
            )
        self.is_connected = False
        if self._uploader is not None:
            self._uploader.finish(0)

    # --- for operators ------------------------------------------------------------------------------------------------

    @property
    def age(self) -> float:
        """Seconds for which the oldest entry that this node has to upload has been waiting; 0 if there is none."""
        return self._node.clock.now - self._arrivals[0][1] if self._arrivals else 0.0

    @property
    def _error(self) -> Exception | str | None:
        if self._to is None or self._uploader is None:
            return None
        cause = "it needs a new snapshot, which only a leader uploads" if self._uploader.is_done else None
        return self._to.log.error or cause or self._to.snapshots.error

    def report(self) -> dict[str, object] | None:
        """The part of the status; None without an archive."""
        if self._to is None:
            return None
        return {
            "location": self._to.store.location,
            "history": (self._uploader and self._uploader.history) or None,
            "index": self._uploader and self._uploader.archived_index,
            "age_seconds": self.age,
            "snapshot_due": self._uploader and self._uploader.is_snapshot_due,
            "gaps": self._gaps,
        }

    def warnings(self) -> dict[str, str]:
        """What needs an operator's attention, once it is connected."""
        assert self._to is not None
        archive, found = f"the archive {self._to.store.location}", {}
        if self._error:
            found["archive"] = f"{archive} is not up to date: {self._error}; correct that, and the uploads continue"
        elif self.age > self._node.config.archive_interval + LATE_SECONDS:
            found["archive"] = f"{archive} is not up to date: it is {self.age:.0f} s behind; check the way to it"
        elif self._uploader is not None and (wait := self._uploader.snapshot_wait) > LATE_SNAPSHOT_SECONDS:
            found["archive"] = f"{archive} lacks a snapshot: its upload has taken {wait:.0f} s; check the way to it"
        found |= {key: f"{archive} {text}" for key, (text, end) in self._events.items() if self._node.clock.now < end}
        if self._uploader is not None and self._to.pruning.error:
            found["archive-pruning"] = (
                f"{archive} keeps its old files: {self._to.pruning.error}; the leader tries again; if the store has "
                "refused, permit the nodes to delete them, or raise archive_retention"
            )
        return found
