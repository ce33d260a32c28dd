"""Runs the state machine, and keeps all other state that follows the log.

One `Applier` owns the state machine, the built-in store, the session table, the member list and the replicated clock.
Only one thread at a time calls it, and it shares nothing. The user's code never runs on the replica's own thread.
Everything it does depends on the log entries alone, so all replicas reach the same state. Two things are local to a
node and stay out of the state: the text of an unexpected exception, and the time that a command took.

What an exception from `apply` means:

    CommandError                         A result. The exception's text is cached in the session.
    any other Exception                  A result. Only the type's name is replicated; the text stays on this node.
    UnknownCommand                       This program lacks a command that is in the log. The replica stops applying.
    MemoryError, OSError, TimeoutError   An error that is local to this host. The replica stops applying.
    SQLite's errors of disk and locks    The same; see `is_local_error`.
    the user's own OSError               A result in a transactional class; see `typed/local_errors.py`.
    a failed check in an entry of 0.1    The replica stops applying; see `migrated_failure`.
    SystemExit and other BaseExceptions  The replica stops applying.

Any exception from `query` is a result, and ends nothing.
"""

import math
from collections.abc import Callable, Iterator
from typing import Final

import msgspec
import xxhash

from octopii.background import BackgroundQuery, BeginQuery, begin_query
from octopii.errors import CommandError, ConfigError, FutureRevision, QueryNotSupported, RevisionCompacted
from octopii.outbox import ACTIVE
from octopii.raft import ConfState, Entry
from octopii.raft.messages import MEMBERSHIP
from octopii.replica.apply.command_jobs import CommandJobs
from octopii.replica.apply.conditions import check_conditions, keep_result
from octopii.replica.apply.members import Members, members_from_info
from octopii.replica.apply.running_call import RunningCall
from octopii.replica.apply.sessions import NEW, BatchVerdict, Session, SessionTable, decode_sessions, iter_sessions
from octopii.replica.apply.state_machine_errors import (
    StateMachineErrorLog,
    exception_text,
    local_failure,
    migrated_failure,
)
from octopii.replica.apply.transactional import TransactionalClasses
from octopii.replica.apply.work import (
    AppliedMembershipChange,
    ApplierWork,
    ApplyResult,
    ApplyWork,
    BatchResult,
    CapturedSnapshot,
    DigestResult,
    DigestWork,
    FailureCause,
    FoundChanges,
    HistoryRead,
    LocalFailure,
    ObserveResult,
    ObserveWork,
    OpenedSession,
    QueryResult,
    QueryWork,
    RestoreResult,
    RestoreWork,
    SnapshotFailed,
    SnapshotManifest,
    StateMachineError,
    WakeupResult,
    WakeupWork,
    WatchResult,
    WatchWork,
    WorkResult,
)
from octopii.replica.apply.write_digests import Comparison, SavedWrites, StateDigests, WriteDigests
from octopii.state_machine import ClockDriver, SnapshotChunks, StateMachine, restore_snapshot, unwrap
from octopii.store.messages import Change, WatchedChanges, encode, rejection
from octopii.store.store import Changes, Compacted, Store
from octopii.typed import command_table, typed_methods
from octopii.typed.commands import UnknownCommand
from octopii.typed.local_errors import is_local_error
from octopii.version import TRANSACTIONS_VERSION
from octopii.wire import entries as codec
from octopii.wire.entries import (
    ApplyFailedResult,
    CommandBatch,
    CommandErrorResult,
    CommandResult,
    ConditionalBatch,
    ConditionalStoreBatch,
    DeclaredErrorResult,
    ReplicatedTime,
    StoreBatch,
)
from octopii.wire.requests import TOO_LARGE, limit_result

MAX_SESSION_CACHED_BYTES = 16 << 20
"""Maximum bytes of cached results per session. Above it, new commands wait until the client acknowledges results.

This is a constant of the protocol: the effect of a log entry must not depend on one node's settings.
"""

MAX_CACHED_BYTES = 128 << 20
"""Maximum bytes of cached results of all sessions; a constant for the same reason.

They are in the memory and the snapshots of every node. Above the limit, the sessions with the most bytes are closed
early.
"""

MAX_BATCH_RESULT_BYTES = 64 << 20
"""Maximum bytes of the results of one batch; a constant for the same reason.

Further commands are applied, but their results are replaced by an error. Otherwise one small entry could use up the
memory of every replica, and again after each restart.
"""

_NO_ROOM: Final = ApplyFailedResult(
    TOO_LARGE,
    f"the command was applied, but the results of its batch exceed {MAX_BATCH_RESULT_BYTES} bytes; send fewer at once",
)

_ONLY_BYTES: Final = {bytes}

_REJECTED: Final = CommandErrorResult("")
"""What replicas compare of an error from cluster version 2 on. Two programs may word it differently."""

MAX_QUERY_BYTES = 512 << 10
"""Bytes of results after which a work item runs no further queries. They run when these results have been sent."""

SLOW_APPLY_SECONDS = 0.010
"""Commands that take longer are logged, unless `Config.slow_apply_threshold` is set."""

_encode_results = msgspec.msgpack.Encoder().encode


class Applier:
    """Runs work items for one replica; see the module's docstring.

    If `apply` is given, it is called instead of the state machine's own method, and has to call that. An observer can
    thus watch commands without changing the state machine.
    """

    def __init__(
        self,
        state_machine: StateMachine,
        *,
        timer: Callable[[], float],
        skip_entries: frozenset[int] = frozenset(),
        slow_seconds: float = SLOW_APPLY_SECONDS,
        apply: Callable[[bytes], bytes] | None = None,
        create_store: Callable[[], Store] = Store,
    ) -> None:
        self.state_machine = state_machine
        self._clock = state_machine.clock
        self._create_store = create_store
        self.store: Store = create_store()
        """The built-in store. A restored snapshot replaces it."""
        self._apply_command = state_machine.apply if apply is None else apply
        self._whole_query, self._begin_query = state_machine.query, begin_query(state_machine)
        # For typed state machines, leaders remove unknown commands before they enter the log.
        self._commands, self._methods = command_table(state_machine), typed_methods(state_machine)
        self.sessions: Final = SessionTable(max_session_bytes=MAX_SESSION_CACHED_BYTES, max_bytes=MAX_CACHED_BYTES)
        self.members: Members = Members()
        self.conf_state: ConfState = ConfState()
        self.index: int = 0
        self.term: int = 0
        self.time: ReplicatedTime = ReplicatedTime()
        self.active_version: int = 1
        self.results_digest: int = 0
        self.command_version: int = state_machine.command_version
        if type(self.command_version) is not int or self.command_version < 1:
            name, found = type(state_machine).__name__, self.command_version
            raise ConfigError(
                f"{name}.command_version has to be a whole number from 1 on, not {found!r}", field="state_machine"
            )
        self._errors = StateMachineErrorLog()
        self._driver = ClockDriver(state_machine, on_warning=self._errors.warn)
        self.transactional: Final = TransactionalClasses(state_machine)
        self._writes = WriteDigests(state_machine)
        self._driver.set_cluster_version(self.store.version, self.transactional.in_effect)
        self._driver.set_active_version(self.active_version)
        self.store.use_clock(state_machine.clock)
        self._timer = timer
        self.max_query_bytes: int = MAX_QUERY_BYTES
        self._skip_entries = skip_entries
        self._slow_seconds = slow_seconds
        self._failure: LocalFailure | None = None
        self._report = _ApplyReport()
        self._outbox = CommandJobs(lambda: self.store)
        self.running: Final = RunningCall()
        self._comparison: codec.CompareDigests | None = None  # what to do at the end of the current entry
        self._expected: StateDigests | None = None  # what an earlier process had at an entry that is applied again
        self._has_compact = type(unwrap(state_machine)).compact is not StateMachine.compact
        self._last_command_index = 0
        self.paused_at: int = 0
        """The entry that has paused the user's commands; 0 while they are applied."""

    def run(self, work: ApplierWork) -> WorkResult:
        """Run one work item. Exceptions of the user's code are part of the result."""
        if isinstance(work, ApplyWork):
            ACTIVE.outbox = self._outbox
            try:
                return self._apply(work)
            finally:
                ACTIVE.outbox = None
        if isinstance(work, QueryWork):
            return self._query(work)
        if isinstance(work, ObserveWork):
            return self._observe(work)
        if isinstance(work, WatchWork):
            return self._read_history(work)
        if isinstance(work, WakeupWork):
            return self._ask_wakeup()
        if isinstance(work, RestoreWork):
            return self.restore(work.manifest, work.data)
        if isinstance(work, DigestWork):
            self._expected = work.expected or self._expected
            return DigestResult(self._state_digests() if self._failure is None else None)
        self._clock.environment.may_change_code = not work.is_routine
        return self._capture_snapshot()

    # --- entries ------------------------------------------------------------------------------------------------------

    def _apply(self, work: ApplyWork) -> ApplyResult:
        self._report = report = _ApplyReport()
        revision_before = self.store.revision
        for entry in work.entries:
            if self._failure is not None:
                break
            if entry.index <= self.index:
                continue
            self._apply_entry(entry, work)
            if self._expected is not None and self._expected.index == self.index:
                self._check_replay(self._expected)
        store = self.store
        has_changed = store.revision != revision_before or bool(store.lease_changes) or store.have_jobs_changed
        store.have_jobs_changed = False
        return ApplyResult(
            index=self.index,
            term=self.term,
            time=self.time,
            entry_bytes=report.entry_bytes,
            results=report.results,
            opened=report.opened,
            compacted=report.compacted,
            slow=report.slow,
            conf_state=self.conf_state,
            members=self.members.copy() if report.members_changed else None,
            sessions=len(self.sessions),
            wants_compaction=self._driver.wants_compaction,
            active_version=self.active_version,
            digests=report.digests,
            failure=self._failure,
            errors=self._errors.take_due(),
            commands=report.commands,
            seconds=report.seconds,
            lease_changes=self._take_lease_changes() if store.lease_changes else [],
            store_revision=store.revision,
            cluster_version=store.version,
            store_usage=store.usage if has_changed else None,
            store_subjects=store.take_changed_subjects() if store.changed_subjects else (),
            pending_classes=self.transactional.pending,
            is_uncompared=report.commands > report.compared_commands or bool(self._clock.environment.writes.sums),
            last_command_index=self._last_command_index,
            checked_index=report.checked_index,
            paused_at=self.paused_at,
            has_pause_entry=report.has_pause_entry,
        )

    def _state_digests(self) -> StateDigests:
        return StateDigests(self.index, self.term, self.results_digest, self._writes.save().digests)

    def _check_replay(self, expected: StateDigests) -> None:
        """Stop if the entries up to here have had another effect than in the process that acknowledged them."""
        self._expected = None
        if expected.term != self.term or any(index <= self.index for index in self._skip_entries):
            return  # a lost entry was replaced, or the operator has asked for another effect
        found = self._state_digests()
        if differences := found.describe_differences(expected):
            reason = (
                f"applying the log again has not given what was acknowledged up to here; it differs in {differences}"
            )
            self._failure = LocalFailure(self.index, reason, FailureCause.REPLAY)
        elif found.covers_fields(expected) and (found.writes or not self._clock.environment.writes.fields):
            self._report.checked_index = self.index

    def _take_lease_changes(self) -> list[tuple[int, float | None]]:
        changes, self.store.lease_changes = self.store.lease_changes, []
        return changes

    def _apply_entry(self, entry: Entry, work: ApplyWork) -> None:
        report, changes = self._report, work.changes
        if entry.kind == MEMBERSHIP:
            self._apply_membership(changes[entry.index])
        elif entry.data:
            payload = work.payloads.get(entry.index) or codec.decode_entry(entry.data)
            self.time = time = self.time.latest(payload.time)
            self._driver.enter_entry(entry.index, entry.term, time.utc / 1e9, time.monotonic / 1e9)
            self.sessions.is_migrated_entry = bool(payload.items) and type(payload.items[-1]) is codec.Migrated
            if self.store.idempotency.next_expiry_ns < time.monotonic:
                self.store.idempotency.expire(time.monotonic)
            position = 0
            for item in payload.items:
                if isinstance(item, CommandBatch):
                    self._apply_batch(entry, item, position)
                    position += len(item.commands)
                else:
                    self._apply_system(entry, item, changes)
                    position += 1
                if self._failure is not None:
                    return
            if self._comparison is not None:  # once, even if the entry asks several times: one digest per index
                self._digest(entry.index, self._comparison)
                self._comparison, report.compared_commands = None, report.commands
                if self._failure is not None:
                    return
        self.index = entry.index
        self.term = entry.term
        report.entry_bytes += len(entry.data)

    def _apply_batch(self, entry: Entry, batch: CommandBatch, position: int) -> None:
        verdict, cached = self.sessions.begin(
            batch.session,
            first=batch.base_sequence,
            count=len(batch.commands),
            acked=batch.acked,
            now_ns=self.time.monotonic,
        )
        batch_results = self._report.results
        if self.paused_at and verdict is NEW and not isinstance(batch, StoreBatch):
            verdict = BatchVerdict.PAUSED
        if verdict is not NEW:
            batch_results.append(BatchResult(batch.session, batch.base_sequence, cached, verdict))
            return
        if not batch.commands:
            batch_results.append(BatchResult(batch.session, batch.base_sequence, []))
            return
        keys, now_ns = self.store.idempotency, self.time.monotonic
        conditional = batch if type(batch) is ConditionalBatch or type(batch) is ConditionalStoreBatch else None
        if conditional is not None and (instead := check_conditions(conditional, self.store, now_ns, self._methods)):
            self.sessions.record(batch.session, first=batch.base_sequence, results=instead)
            batch_results.append(BatchResult(batch.session, batch.base_sequence, instead))
            return
        if entry.index in self._skip_entries:
            full_results: list[CommandResult] = [ApplyFailedResult("Skipped")] * len(batch.commands)
        elif type(batch) is StoreBatch or type(batch) is ConditionalStoreBatch:
            store, minimum_ttl = self.store, batch.minimum_ttl_ns / 1e9
            full_results = self._apply_commands(
                entry, batch.commands, position, lambda command: store.apply(command, minimum_ttl)
            )
        else:
            self._last_command_index = entry.index
            full_results = self._apply_commands(entry, batch.commands, position, self._apply_command)
        if self._failure is not None:
            return
        self._report.commands += len(full_results)
        cached, kinds = (
            full_results,
            {type(full_results[0])} if len(full_results) == 1 else set(map(type, full_results)),
        )
        if ApplyFailedResult in kinds:
            cached = [ApplyFailedResult(a.exception) if type(a) is ApplyFailedResult else a for a in full_results]
        if conditional is not None:
            keep_result(conditional, keys, now_ns, self._methods, cached[0])
        compared = (
            self._writes.take_results(cached, entry.index, position)
            if self._clock.environment.writes.methods
            else cached
        )
        if kinds != _ONLY_BYTES and self.store.version >= TRANSACTIONS_VERSION:
            compared = [each if type(each) is bytes else _REJECTED for each in compared]
        elif DeclaredErrorResult in kinds:  # two versions of a program may differ in which errors are declared
            compared = [CommandErrorResult(a.text) if type(a) is DeclaredErrorResult else a for a in cached]
        self._update_results_digest(compared)
        self.sessions.record(batch.session, first=batch.base_sequence, results=cached)
        batch_results.append(BatchResult(batch.session, batch.base_sequence, full_results))

    def _apply_commands(
        self, entry: Entry, commands: list[bytes], position: int, apply: Callable[[bytes], bytes]
    ) -> list[CommandResult]:
        results: list[CommandResult] = []
        append, at, timer = results.append, self._driver.enter_command, self._timer
        slow, room, running = self._slow_seconds, MAX_BATCH_RESULT_BYTES, self.running
        began = before = timer()
        enqueued = self._outbox.calls
        for command in commands:
            at(position)
            running.command = command
            position += 1
            try:
                result = apply(command)
                if type(result) is not bytes:
                    result = _as_bytes(result)
                if enqueued:
                    self._commit_jobs()
                room -= len(result)
                append(result if room >= 0 else _NO_ROOM)
            except CommandError as refusal:
                if self._stops_at_migrated(entry.index, refusal):
                    break
                table = self._commands
                if type(refusal) is UnknownCommand and table and table.was_checked(command, self.store.version):
                    self._failure = _lost_command(entry.index, self.state_machine, refusal)
                    break
                append(_command_error_result(refusal))
            except BaseException as error:  # noqa: BLE001  (SystemExit and the like must not end the apply thread)
                if is_local_error(error):
                    self._fail(entry.index, error)
                    break
                if self._stops_at_migrated(entry.index, error):
                    break
                append(self._exception_result("apply", entry.index, error))
            if enqueued:
                self._outbox.discard()
            now = timer()
            if now - before > slow:
                self._report.slow.append((entry.index, len(command), now - before))
            before = now
        if enqueued:  # by a command that has stopped this replica
            self._outbox.discard()
        running.command = None
        self._report.seconds += before - began
        return results

    def _commit_jobs(self) -> None:
        """Make the jobs of a command that has succeeded. Replicas compare them like results."""
        self._update_results_digest([self._outbox.commit()])

    def _stops_at_migrated(self, index: int, error: BaseException) -> bool:
        if self.sessions.is_migrated_entry:
            self._failure = migrated_failure(index, error)
        return self._failure is not None

    def _apply_system(
        self, entry: Entry, item: codec.SystemCommand, changes: dict[int, AppliedMembershipChange]
    ) -> None:
        report = self._report
        if isinstance(item, codec.OpenSession):
            session = self.sessions.open(item, index=entry.index, now_ns=self.time.monotonic)
            report.opened.append(
                OpenedSession(item.nonce, None)
                if session is None
                else OpenedSession(item.nonce, session.id, session.ttl_ns)
            )
        elif isinstance(item, codec.CloseSession):
            self.sessions.close(item.session, item.principal)
        elif isinstance(item, codec.Compact):
            self.sessions.expire(self.time.monotonic)
            self._compact(entry.index)
        elif isinstance(item, codec.Bootstrap):
            self.conf_state = changes[entry.index].conf_state
            self.members.bootstrap(item)
            self._driver.set_cluster_id(item.cluster_id)
            self.store.enter_cluster()
            report.members_changed = True
        elif isinstance(item, codec.ActivateClusterVersion):
            self._activate_cluster_version(entry.index, item)
        elif isinstance(item, codec.ActivateVersion):
            self._activate(entry.index, item.version)
        elif isinstance(item, codec.CompareDigests):
            if self._comparison is None or isinstance(item, codec.CompareWrites):
                self._comparison = item
        elif isinstance(item, codec.ExpireLeases):
            if item.term == entry.term:  # otherwise a former leader decided it, and clients may have renewed them since
                self.store.end_leases(item.leases)
        elif isinstance(item, codec.SetPause):
            self.paused_at = (self.paused_at or entry.index) if item.is_paused else 0
            report.has_pause_entry = True
        elif isinstance(item, codec.Migrated):
            self.results_digest = 0
        elif isinstance(item, codec.UpdateAddress):
            self.members.set_address(item.node_id, item.address)
            report.members_changed = True
        else:
            self.members.bind_storage(item.node_id, item.storage_id)
            report.members_changed = True

    def _activate(self, index: int, version: int) -> None:
        if version > self.command_version:
            self._failure = _version_failure(index, version, self.command_version)
        elif version > self.active_version:
            self.active_version = version
            self._driver.set_active_version(version)

    def _activate_cluster_version(self, index: int, item: codec.ActivateClusterVersion) -> None:
        if item.version > self.store.command_version:
            self._failure = _cluster_version_failure(index, item.version, self.store)
        elif lacking := self.transactional.set_activated(self.transactional.activated + item.transactional):
            self._failure = _keyword_failure(index, lacking)
        else:
            self.store.version = max(self.store.version, item.version)
            self._driver.set_cluster_version(self.store.version, self.transactional.in_effect)
            if self.store.version >= TRANSACTIONS_VERSION:
                self._writes.start()
                self.sessions.use_fixed_error_size()

    def _update_results_digest(self, results: list[CommandResult]) -> None:
        """Update the running digest with results. They must not contain anything local to this replica."""
        self.results_digest = xxhash.xxh3_64_intdigest(_encode_results(results), self.results_digest)

    def _digest(self, index: int, item: codec.CompareDigests) -> None:
        """Record the digests at this index: 8 bytes over all results and the store, and 8 over the state if the state
        machine has a digest.
        """
        try:
            state = self.state_machine.digest()
            own = b"" if state is None else xxhash.xxh3_64_digest(_as_bytes(state))
        except BaseException as error:  # noqa: BLE001  (raised on every replica alike, or else a divergence like any other)
            if is_local_error(error):
                self._fail(index, error)
                return
            self._exception_result("digest", index, error)
            own = xxhash.xxh3_64_digest(f"digest() raised {type(error).__name__}".encode())
        replicated = self.results_digest ^ int.from_bytes(self.store.digest(), "big")
        self._report.digests.append(self._writes.compare(index, replicated.to_bytes(8, "big") + own, item))

    def _compact(self, index: int) -> None:
        self._report.compacted.append(index)
        if index in self._skip_entries or self.paused_at:
            return
        if self._has_compact:
            self._last_command_index = index
        try:
            self.state_machine.compact()
            if self._outbox.calls:
                self._commit_jobs()
        except BaseException as error:  # noqa: BLE001  (an exception in compact() is raised on every replica)
            self._outbox.discard()
            if is_local_error(error):
                self._fail(index, error)
                return
            self._exception_result("compact", index, error)
            is_named = self.store.version < TRANSACTIONS_VERSION
            self._update_results_digest([ApplyFailedResult(type(error).__name__) if is_named else _REJECTED])

    def _apply_membership(self, change: AppliedMembershipChange) -> None:
        self.conf_state = change.conf_state
        self.members.apply_change(change.conf_state, members_from_info(change.added))
        self._report.members_changed = True

    def _exception_result(self, method: str, index: int, error: BaseException) -> ApplyFailedResult:
        """Log an unexpected exception, and convert it to a result."""
        text = exception_text(error)
        self._errors.record(method, index, error, text)
        return ApplyFailedResult(type(error).__name__, text)

    def _fail(self, index: int, trouble: BaseException) -> None:
        self._failure = local_failure(index, trouble)

    # --- queries ------------------------------------------------------------------------------------------------------

    def _query(self, work: QueryWork) -> QueryResult:
        results: list[CommandResult] = []
        if self._failure is not None:
            return QueryResult(work.token, results, self._failure)
        query: BeginQuery = self.store.query if work.for_store else self.state_machine.query
        if work.token and query == self._whole_query:  # an observed query stays on this thread
            query = self._begin_query
        total, running, background = 0, self.running, None
        running.queries = work, results
        for command in work.commands:
            if total > self.max_query_bytes:
                break
            try:
                try:
                    result = query(command)
                finally:
                    if running.interruption is not None:
                        raise running.interruption
                if type(result) is not bytes:
                    if isinstance(result, BackgroundQuery):
                        background = result
                        break
                    result = _as_bytes(result)
                total += len(result)
                results.append(result)
            except QueryNotSupported as refusal:
                results.append(ApplyFailedResult("QueryNotSupported", str(refusal)))
            except CommandError as refusal:
                results.append(_command_error_result(refusal))
            except BaseException as error:  # noqa: BLE001  (even `SystemExit`: a query must not end the node)
                results.append(self._exception_result("query", self.index, error))
                interruption, running.interruption = running.interruption, None
                if interruption is not None and interruption.ends_work:
                    break
        running.queries = None
        return QueryResult(work.token, results, None, self._errors.take_due(), background)

    def _observe(self, work: ObserveWork) -> ObserveResult:
        results: list[CommandResult] = []
        errors: list[StateMachineError] = []
        began, seconds = self._timer(), 0.0
        for command in work.queries:
            found = self._query(QueryWork(0, [command], work.for_store))
            results += found.results
            errors += found.errors
            seconds = self._timer() - began
            if seconds > work.seconds:
                break
        return ObserveResult(results, seconds, work.for_store, self._failure, errors)

    def _read_history(self, work: WatchWork) -> WatchResult:
        store, shared = self.store, list[Change]()
        if self._failure is not None:
            return WatchResult(0, None, {}, self._failure)
        if work.after is not None:
            changes = store.changes(None, work.after)
            if isinstance(changes, Compacted):
                return WatchResult(work.after, None, {})
            shared = changes.changes if changes is not None else []
        found: dict[HistoryRead, FoundChanges] = {}
        end = self._timer() + work.seconds
        for read in work.reads:
            found[read] = _find_changes(store, read, work.max_bytes)
            if self._timer() > end:
                break
        return WatchResult(store.revision, shared, found)

    def _ask_wakeup(self) -> WakeupResult:
        wakeup = None
        try:
            wakeup = self.state_machine.next_wakeup()
            if wakeup is not None and not -math.inf < wakeup:  # not a number; infinity means never
                raise ValueError(f"next_wakeup() has to return seconds or None, not {wakeup!r}")
        except BaseException as error:  # noqa: BLE001  (the state does not depend on it)
            wakeup = None
            self._exception_result("next_wakeup", self.index, error)
        return WakeupResult(wakeup, self._errors.take_due())

    # --- snapshots ----------------------------------------------------------------------------------------------------

    def _capture_snapshot(self) -> CapturedSnapshot | SnapshotFailed:
        if self._failure is not None:
            return SnapshotFailed(f"the replica has stopped applying at entry {self._failure.index}")
        try:
            source = SnapshotChunks(self.state_machine.snapshot())
        except BaseException as error:  # noqa: BLE001  (reported, and the snapshot is retried)
            return SnapshotFailed(f"snapshot() raised {type(error).__name__}: {exception_text(error)}")
        manifest = SnapshotManifest(
            index=self.index,
            term=self.term,
            conf_state=self.conf_state,
            members=self.members.copy(),
            time=self.time,
            snapshot_version=self.state_machine.snapshot_version,
            active_version=self.active_version,
            results_digest=self.results_digest,
            state_machine=type(unwrap(self.state_machine)).__name__,
        )
        sessions = [_frozen_session(session) for session in self.sessions.capture()]
        attachment = b""
        if self.store.version >= TRANSACTIONS_VERSION:
            attached = _Attachment(
                self.transactional.activated, self._writes.save(), self.paused_at, self.members.cluster_id
            )
            attachment = msgspec.msgpack.encode(attached)
        return CapturedSnapshot(
            manifest, source, SnapshotChunks(self.store.snapshot(attachment)), sessions, self.verify
        )

    def verify(self, manifest: SnapshotManifest, data: memoryview) -> Iterator[None]:
        """Check that `restore` would accept a snapshot that this program wrote. Raises an exception if not.

        This is the only method that may run on another thread in parallel with the others. It reads nothing that they
        change.
        """
        state, store, sessions = _split_payload(manifest, data)
        for _ in iter_sessions(sessions, count=manifest.sessions):
            yield
        yield from self.store.verify_snapshot(store)
        yield from self.state_machine.verify_snapshot(state) or ()

    def restore(self, manifest: SnapshotManifest, data: memoryview) -> RestoreResult:
        """Replace the whole state with a snapshot. If that fails, the replica stops applying."""
        if manifest.active_version > self.command_version:
            self._failure = _version_failure(manifest.index, manifest.active_version, self.command_version)
            return RestoreResult(manifest, self._failure)
        try:
            state, store_data, sessions_data = _split_payload(manifest, data)
            sessions = decode_sessions(sessions_data, count=manifest.sessions)
            store = self._create_store()
            store.restore(store_data)
            if store.version > store.command_version:
                self._failure = _cluster_version_failure(manifest.index, store.version, store)
                return RestoreResult(manifest, self._failure)
            attached = msgspec.msgpack.decode(store.attachment, type=_Attachment) if store.attachment else _Attachment()
            if lacking := self.transactional.set_activated(attached.transactional):
                self._failure = _keyword_failure(manifest.index, lacking)
                return RestoreResult(manifest, self._failure)
            self._driver.set_cluster_version(store.version, self.transactional.in_effect)  # `restore` may replay
            self._writes.stop()
            restore_snapshot(self.state_machine, version=manifest.snapshot_version, data=state)
        except BaseException as error:  # noqa: BLE001  (the user's code may raise anything; the replica then stops applying)
            reason = f"restore() raised {type(error).__name__}: {exception_text(error)}"
            self._failure = LocalFailure(manifest.index, reason, FailureCause.SNAPSHOT)
            return RestoreResult(manifest, self._failure)
        if self._failure is not None and self._failure.cause is FailureCause.COMMAND:
            self._failure = None  # the snapshot is past the command that this program lacks
        store.use_clock(self._clock)
        self.store = store
        self.sessions.restore(sessions)
        self.paused_at = attached.paused_at if attached.cluster_id == manifest.members.cluster_id else 0
        self.members = manifest.members.copy()
        self.conf_state = manifest.conf_state
        self.index, self.term, self.time = manifest.index, manifest.term, manifest.time
        self.active_version, self.results_digest = manifest.active_version, manifest.results_digest
        self._driver.set_active_version(self.active_version)
        self._driver.set_cluster_id(self.members.cluster_id)
        time, monotonic = self.time.utc / 1e9, self.time.monotonic / 1e9
        self._driver.restore(index=self.index, term=self.term, time=time, monotonic=monotonic)
        if store.version >= TRANSACTIONS_VERSION:
            self._writes.start()
            self._writes.restore(attached.writes, self.index)
            self.sessions.use_fixed_error_size()
        pending, compared = self.transactional.pending, self._writes.compared
        return RestoreResult(
            manifest, None, store.revision, store.leases, store.version, store.usage, pending, compared, self.paused_at
        )


class _Attachment(msgspec.Struct, array_like=True, frozen=True):
    """What cluster version 2 adds to a snapshot.

    It is in the payload, because 1.0 drops the unknown fields of a manifest that it receives or restores.
    """

    transactional: tuple[str, ...] = ()
    writes: SavedWrites = SavedWrites()
    paused_at: int = 0
    cluster_id: bytes = b""
    """A cluster that is restored from a backup has another id, and is not paused."""


class _ApplyReport(msgspec.Struct):
    """Collects the effects of one work item's entries."""

    results: list[BatchResult] = msgspec.field(default_factory=list)
    opened: list[OpenedSession] = msgspec.field(default_factory=list)
    compacted: list[int] = msgspec.field(default_factory=list)
    slow: list[tuple[int, int, float]] = msgspec.field(default_factory=list)
    digests: list[Comparison] = msgspec.field(default_factory=list)
    members_changed: bool = False
    entry_bytes: int = 0
    commands: int = 0
    compared_commands: int = 0
    checked_index: int = 0
    has_pause_entry: bool = False
    seconds: float = 0.0


def _split_payload(manifest: SnapshotManifest, data: memoryview) -> tuple[memoryview, memoryview, memoryview]:
    """Return the parts of a snapshot's payload: the user's state machine, the store, the sessions."""
    store_end = manifest.state_size + manifest.store_size
    return data[: manifest.state_size], data[manifest.state_size : store_end], data[store_end:]


def _frozen_session(session: Session) -> Session:
    """Copy a session, so that the table and a snapshot can change independently. They share the results."""
    return msgspec.structs.replace(session, cached_results=dict(session.cached_results))


def _version_failure(index: int, needed: int, own: int) -> LocalFailure:
    text = (
        f"the cluster uses version {needed} of the state machine's commands from this entry on, but this program has "
        f"version {own}"
    )
    return LocalFailure(index, text, FailureCause.VERSION)


def _cluster_version_failure(index: int, needed: int, store: Store) -> LocalFailure:
    text = (
        f"the cluster uses version {needed} of Octopii's formats from this entry on, but this program has version "
        f"{store.command_version}"
    )
    return LocalFailure(index, text, FailureCause.VERSION)


def _keyword_failure(index: int, name: str) -> LocalFailure:
    text = (
        f"the commands of {name} are transactions from this entry on, but this program has no class with "
        "transactional=True in its place; the keyword cannot be removed"
    )
    return LocalFailure(index, text, FailureCause.VERSION)


def _lost_command(index: int, state_machine: StateMachine, error: UnknownCommand) -> LocalFailure:
    name = type(unwrap(state_machine)).__name__
    return LocalFailure(
        index, f"the other members apply a command that {name} lacks on this node: {error}", FailureCause.COMMAND
    )


def _command_error_result(refusal: CommandError) -> CommandResult:
    """Convert a `CommandError` to a result."""
    text = exception_text(refusal)
    return (
        CommandErrorResult(text) if refusal.encoded_error is None else DeclaredErrorResult(text, *refusal.encoded_error)
    )


def _find_changes(store: Store, read: HistoryRead, max_bytes: int) -> FoundChanges:
    """Read the history for one watch."""
    changes = store.changes(read.key, read.after, is_prefix=read.is_prefix, max_bytes=max_bytes)
    if isinstance(changes, Changes):
        result = limit_result(encode(WatchedChanges(changes.revision, changes.changes)))
        return FoundChanges(result, changes.revision if isinstance(result, bytes) else 0)
    error: CommandError
    if changes is None:
        text = f"the store has not reached revision {read.after} yet; its newest one is {store.revision}"
        error = FutureRevision(text, newest=store.revision)
    else:
        text = f"the changes after revision {read.after} are no longer kept, only those after {changes.oldest}"
        error = RevisionCompacted(text, oldest=changes.oldest)
    return FoundChanges(_command_error_result(rejection(error)), 0)


def _as_bytes(result: object) -> bytes:
    if isinstance(result, (bytes, bytearray, memoryview)):
        return bytes(result)
    raise TypeError(f"apply() and query() have to return bytes, not {type(result).__name__}")
