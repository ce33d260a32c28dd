"""Known bugs of replicated systems, which are put into the replica one at a time.

    python -m tests.mutants.replica [SEEDS]     run the checks with each bug, and print which one caught it

The name of a mutant says what it breaks, and its number is that of its class. The checks are tests of whole clusters,
and runs of the simulator. Each family runs until its first failure.
"""

from __future__ import annotations

import inspect
import itertools
import logging
import sys
from collections.abc import Callable
from functools import partial
from types import ModuleType
from typing import Any

import msgspec
import pytest

from octopii.errors import LogFull, LogPoisoned
from octopii.raft import ConfState
from octopii.replica.apply.members import Members
from octopii.replica.apply.sessions import BatchVerdict, Session
from octopii.replica.apply.work import CapturedSnapshot, SnapshotFailed, SnapshotWritten
from octopii.sim import Simulation
from octopii.wire.entries import CompareDigests, ReplicatedTime
from tests.mutants.clocks import CLOCK_MUTANTS
from tests.mutants.jobs import JOB_MUTANTS
from tests.mutants.loading import load_tests
from tests.mutants.planting import Check, Mutant, catchers, table
from tests.mutants.quarantine import QUARANTINE_MUTANTS
from tests.mutants.store import STORE_MUTANTS

SCHEDULES_TESTS = load_tests("jobs/test_schedules.py")
SIMULATED_JOBS_TESTS = load_tests("jobs/test_simulated_jobs.py")
TABLE_TESTS = load_tests("jobs/test_table.py")
FAILURES_TESTS = load_tests("replica/apply/test_failures.py")
SESSIONS_TESTS = load_tests("replica/apply/test_sessions.py")
LATE_REPLIES_TESTS = load_tests("replica/calls/test_late_replies.py")
READS_TESTS = load_tests("replica/calls/test_reads.py")
UPGRADES_TESTS = load_tests("replica/calls/test_upgrades.py")
IDENTITY_TESTS = load_tests("replica/cluster/test_identity.py")
LEASES_TESTS = load_tests("replica/cluster/test_leases.py")
QUARANTINE_TESTS = load_tests("replica/cluster/test_quarantine.py")
REMOVAL_TESTS = load_tests("replica/cluster/test_removal.py")
CLOCK_TESTS = load_tests("replica/core/test_clock.py")
DISK_TESTS = load_tests("replica/disk/test_disk.py")
LOG_REPAIR_TESTS = load_tests("replica/disk/test_log_repair.py")
RESTARTS_TESTS = load_tests("replica/disk/test_restarts.py")
DIVERGENCE_TESTS = load_tests("replica/integrity/test_divergence.py")
VERDICTS_TESTS = load_tests("replica/integrity/test_verdicts.py")
SNAPSHOTS_TESTS = load_tests("replica/snapshot/test_snapshots.py")
HOSTILE_TESTS = load_tests("replica/test_hostile.py")
PROGRAMS_TESTS = load_tests("replica/test_programs.py")
STORE_TESTS = load_tests("store/test_store.py")

Function = Callable[..., Any]

MODULES = (
    RESTARTS_TESTS,
    SESSIONS_TESTS,
    IDENTITY_TESTS,
    READS_TESTS,
    SNAPSHOTS_TESTS,
    CLOCK_TESTS,
    FAILURES_TESTS,
    DISK_TESTS,
    UPGRADES_TESTS,
    DIVERGENCE_TESTS,
    VERDICTS_TESTS,
    QUARANTINE_TESTS,
    LOG_REPAIR_TESTS,
    HOSTILE_TESTS,
    REMOVAL_TESTS,
    LATE_REPLIES_TESTS,
    LEASES_TESTS,
    PROGRAMS_TESTS,
    STORE_TESTS,
)


# --- the bugs ---------------------------------------------------------------------------------------------------


def count_before_the_sync(right: Function) -> Function:
    """A write counts as durable as soon as its sync begins."""

    def wrong(writes: Any) -> Any:
        ticket = right(writes)
        writes._on_persisted(writes._newest)
        return ticket

    return wrong


def send_promises_at_once(right: Function) -> Function:
    """Votes and acknowledgements are sent before they are on disk."""

    def wrong(writes: Any, ready: Any) -> None:
        for message in ready.messages_after_persist:
            writes._node.outbox.send(message.to, message)
        right(writes, msgspec.structs.replace(ready, messages_after_persist=[]))

    return wrong


def results_with(**lost: Any) -> Callable[[Function], Function]:
    """A snapshot lacks some data."""

    def build(right: Function) -> Function:
        def wrong(runner: Any, **options: Any) -> Any:
            view = right(runner, **options)
            if not isinstance(view, CapturedSnapshot):
                return view  # it failed, as the right one would have
            return msgspec.structs.replace(view, manifest=msgspec.structs.replace(view.manifest, **lost))

        return wrong

    return build


def results_without_sessions(right: Function) -> Function:
    """A snapshot lacks the sessions."""

    def wrong(runner: Any, **options: Any) -> Any:
        view = right(runner, **options)
        return msgspec.structs.replace(view, sessions=[]) if isinstance(view, CapturedSnapshot) else view

    return wrong


def count_at_record(right: Function) -> Function:
    """A manifest is used, and the log before it is trimmed, before the manifest is on disk."""

    def wrong(writes: Any, manifest: Any) -> bool:
        taken = bool(right(writes, manifest))
        writes._on_snapshot_durable(manifest)
        return taken

    return wrong


def write_without_sync(right: Function) -> Function:
    """The manifest names a snapshot file whose bytes are not on disk yet."""

    def wrong(store: Any, view: Any) -> Any:
        class Unsynced:
            def __init__(self, file: Any) -> None:
                self._file = file

            def __getattr__(self, name: str) -> Any:
                return (lambda: None) if name == "datasync" else getattr(self._file, name)

        vfs = store._vfs
        open_file = vfs.open
        vfs.open = lambda *args, **kwargs: Unsynced(open_file(*args, **kwargs))
        try:
            return right(store, view)
        finally:
            del vfs.open

    return wrong


def purge_what_is_being_sent(right: Function) -> Function:
    """The log is trimmed, and old snapshot files are deleted, even if a follower still needs them."""

    def wrong(store: Any, manifest: Any, offset: int, _in_use: frozenset[str], **options: bool) -> None:
        right(store, manifest, offset, frozenset(), **options)
        for name in store._vfs.list_directory(store._directory):
            if name.startswith("snapshot-"):
                store._vfs.remove(f"{store._directory}/{name}")

    return wrong


def judge_every_call_new(right: Function) -> Function:
    """A retried call is applied again."""

    def wrong(sessions: Any, *args: Any, **kwargs: Any) -> tuple[BatchVerdict, Any]:
        verdict, kept = right(sessions, *args, **kwargs)
        return (BatchVerdict.NEW, None) if verdict in (BatchVerdict.REPEATED, BatchVerdict.STALE) else (verdict, kept)

    return wrong


def judge_late_copies_new(right: Function) -> Function:
    """A late copy of an acknowledged batch is applied again."""

    def wrong(sessions: Any, *args: Any, **kwargs: Any) -> tuple[BatchVerdict, Any]:
        verdict, kept = right(sessions, *args, **kwargs)
        return (BatchVerdict.NEW, None) if verdict is BatchVerdict.STALE else (verdict, kept)

    return wrong


def drop_results_too_early(right: Function) -> Function:
    """A result is dropped before the client has acknowledged it."""

    def wrong(session: Any, acked: int, *rest: Any) -> None:
        right(session, acked + 1, *rest)

    return wrong


def record_and_forget(right: Function) -> Function:
    """Only the results of the newest batch are cached."""

    def wrong(sessions: Any, session_id: int, *, first: int, results: Any) -> None:
        sessions._sessions[session_id].cached_results.clear()
        right(sessions, session_id, first=first, results=results)

    return wrong


def reopen_expired_sessions(right: Function) -> Function:
    """A call with an expired session opens it again."""

    def wrong(sessions: Any, session_id: int, **kwargs: Any) -> tuple[BatchVerdict, Any]:
        verdict, kept = right(sessions, session_id, **kwargs)
        if verdict is BatchVerdict.EXPIRED:
            session = Session(id=session_id, ttl_ns=1 << 60, last_ns=kwargs["now_ns"], nonce=b"%d" % session_id)
            sessions.restore([*sessions.capture(), session])
            return BatchVerdict.NEW, None
        return verdict, kept

    return wrong


def forget_failures(right: Function) -> Function:
    """A local error is ignored, and the replica continues."""
    return lambda _runner, _index, _trouble: None


def keep_the_text(right: Function) -> Function:
    """The text of an unexpected exception becomes part of the replicated state."""

    def wrong(runner: Any, entry: Any, group: Any, position: int, report: Any) -> None:
        right(runner, entry, group, position, report)
        answered = report.results[-1]
        session = runner._state.sessions._sessions.get(group.session)
        if session is not None and answered.results and group.base_sequence in session.cached_results:
            session.cached_results[group.base_sequence] = answered.results

    return wrong


def admit_wiped_nodes(right: Function) -> Function:
    """The handshake does not check the storage id."""
    return lambda _hello, _standing, _dialed: None


def admit_other_clusters(right: Function) -> Function:
    """The handshake does not check the cluster id."""
    return lambda _hello, _standing, _expected: None


def trust_every_peer(right: Function) -> Function:
    """Every connected node counts as a member."""

    def wrong(peers: Any, peer: int) -> bytes:
        return peers._node.directory.identity.identity.cluster_id or bytes(right(peers, peer))

    return wrong


def property_of(value: object) -> Callable[[Function], Any]:
    """Return a property with a constant value."""
    return lambda _right: property(lambda _owner: value)


def found_with_a_majority(right: Function) -> Function:
    """A majority of empty members creates a cluster, whatever the others have."""

    def wrong(founding: Any) -> list[int]:
        peers, present = founding._config.peers, founding._empty_peers
        if 2 * (len(present) + 1) <= len(peers) + 1:
            return sorted(peers.keys() - present.keys())
        for peer in peers.keys() - present.keys():
            present[peer] = msgspec.structs.replace(next(iter(present.values())), storage_id=b"")
        return []

    return property(wrong)  # type: ignore[return-value]


def begin_at_one(right: Function) -> Function:
    """Each process numbers its requests from 1 on."""

    def wrong(part: Any, *arguments: Any, **options: Any) -> None:
        right(part, *arguments[:-1], itertools.count(1), **options)

    return wrong


def take_refusals_from_anybody(right: Function) -> Function:
    """A refusal counts whichever node sent it."""

    def wrong(calls: Any, peer: int, message: Any) -> None:
        forward = calls._forwards.get(message.failure.request_id)
        right(calls, peer if forward is None else forward.peer, message)

    return wrong


def know_no_processes(right: Function) -> Function:
    """Two processes of one node are not distinguished."""
    return lambda _incarnations, *_info, **_now: False


def keep_nobody_out(right: Function) -> Function:
    """The next process of a node is admitted while messages of the last one still arrive."""
    return lambda _incarnations, _now: {}


def number_sessions_by_index(right: Function) -> Function:
    """The id of a session is only a log index, so two clusters use the same ids."""
    return lambda _nonce, index: index


def compare_at_once(right: Function) -> Function:
    """Each comparison of an entry has its own digest, from its own position."""

    def wrong(runner: Any, entry: Any, item: Any, changes: Any) -> None:
        if isinstance(item, CompareDigests):
            runner._digest(entry.index, item)
        else:
            right(runner, entry, item, changes)

    return wrong


def forget_who_was_removed(right: Function) -> Function:
    """A removed member is admitted."""

    def wrong(replica: Any, **info: Any) -> Any:
        return msgspec.structs.replace(right(replica, **info), removed_members=frozenset())

    return wrong


def take_a_full_disk_for_success(right: Function) -> Function:
    """A write that failed because the disk is full counts as written."""

    def wrong(writes: Any, ready: Any) -> None:
        try:
            right(writes, ready)
        except LogFull:
            return

    return wrong


def take_a_failed_sync_for_success(right: Function) -> Function:
    """The error of a sync is ignored."""

    def wrong(writes: Any, ticket: Any) -> None:
        ticket.error = None
        try:
            right(writes, ticket)
        except LogPoisoned:
            return

    return wrong


def take_a_failed_snapshot_for_success(right: Function) -> Function:
    """A snapshot that could not be written is recorded."""

    def wrong(store: Any, view: Any) -> Any:
        result = right(store, view)
        return SnapshotWritten(view.manifest) if isinstance(result, SnapshotFailed) else result

    return wrong


def propose_during_bootstrap(right: Function) -> Function:
    """Commands enter the log while the initial leader is the only voter."""

    def wrong(proposer: Any) -> bool:
        members = proposer._node.directory.membership.members
        pending, members.pending_voters = members.pending_voters, set()
        try:
            return bool(right(proposer))
        finally:
            members.pending_voters = pending

    return wrong


def compact_by_oneself(right: Function) -> Function:
    """A replica compacts after each batch, and not when the log says so."""

    def wrong(runner: Any, work: Any) -> Any:
        result = right(runner, work)
        runner._state.state_machine.compact()
        return result

    return wrong


def read_before_the_index(right: Function) -> Function:
    """A confirmed read does not wait for the entries that it must see."""

    def wrong(reads: Any, _index: int, awaits_version: bool = False) -> None:
        right(reads, 1 << 60, awaits_version)

    return wrong


def read_unconfirmed(right: Function) -> Function:
    """A read does not confirm that the leader still leads."""

    def wrong(reads: Any) -> None:
        right(reads)
        for context in list(reads._rounds):
            reads.on_read_index(context, 0)

    return wrong


def do_nothing(right: Function) -> Function:
    """The function does nothing."""
    return lambda *_arguments: None


def forget_promises(right: Function) -> Function:
    """A member whose disk lost acknowledged data votes and starts elections."""
    return lambda _node, **_what: None


def raise_when_connected_members_can(right: Function) -> Function:
    """The version is raised without the members that are down."""

    def wrong(upgrades: Any) -> None:
        members = upgrades._node.directory.membership.members.by_id
        away = {member: members.pop(member) for member in set(members) - {*upgrades.reported, 0}}
        right(upgrades)
        members.update(away)

    return wrong


def remember_reports(right: Function) -> Function:
    """The report of a member still counts after it has disconnected, although it may return with another program."""
    return lambda _versions, _peer: None


def take_what_is_too_new(right: Function) -> Function:
    """An old program applies entries that need a newer one."""

    def wrong(runner: Any, index: int, version: int) -> None:
        runner._state.active_version = version

    return wrong


def agree_with_anybody(right: Function) -> Function:
    """Two equal replicas count as a majority."""

    def wrong(divergence: Any, index: int) -> None:
        digests = divergence._digests[index]
        if digests:
            divergence._on_agreed([next(iter(digests))], index)

    return wrong


def go_back_without_the_log(right: Function) -> Function:
    """After a snapshot has replaced the state, later entries are not applied again."""

    def wrong(applying: Any, manifest: Any) -> None:
        applying._restore(manifest)

    return wrong


REPLICA = "octopii.replica."
ONE_PROCESS = (
    (REPLICA + "cluster.peers:ConnectedProcesses.connected", know_no_processes),
    (REPLICA + "cluster.peers:ConnectedProcesses.disconnected", know_no_processes),
    (REPLICA + "cluster.peers:ConnectedProcesses.alive", keep_nobody_out),
)
"""What else has to go for a dead process to be heard after its successor."""

MUTANTS = [
    Mutant("ack before fsync", 3, REPLICA + "core.writer:ReadyWriter.begin_sync", count_before_the_sync),
    Mutant(
        "votes and acknowledgements before fsync", 3, REPLICA + "core.writer:ReadyWriter.add", send_promises_at_once
    ),
    Mutant("reads before their index", 10, REPLICA + "calls.reads:QueryQueue.on_dispatched", read_before_the_index),
    Mutant("reads unconfirmed", 10, REPLICA + "calls.reads:QueryQueue.start_round", read_unconfirmed),
    Mutant(
        "removed member does not vote", 8, REPLICA + "core.availability:Availability.was_removed", property_of(False)
    ),
    Mutant("snapshot lacks sessions", 12, REPLICA + "apply.snapshots:SnapshotRunner.capture", results_without_sessions),
    Mutant(
        "snapshot lacks membership",
        12,
        REPLICA + "apply.snapshots:SnapshotRunner.capture",
        results_with(conf_state=ConfState()),
    ),
    Mutant(
        "snapshot lacks member list",
        12,
        REPLICA + "apply.snapshots:SnapshotRunner.capture",
        results_with(members=Members()),
    ),
    Mutant(
        "snapshot lacks version",
        12,
        REPLICA + "apply.snapshots:SnapshotRunner.capture",
        results_with(active_version=1),
    ),
    Mutant(
        "snapshot lacks digest", 12, REPLICA + "apply.snapshots:SnapshotRunner.capture", results_with(results_digest=0)
    ),
    Mutant(
        "snapshot lacks time",
        12,
        REPLICA + "apply.snapshots:SnapshotRunner.capture",
        results_with(time=ReplicatedTime()),
    ),
    Mutant("snapshot file purged", 12, REPLICA + "disk.snapshots:SnapshotStore.prune", purge_what_is_being_sent),
    Mutant("manifest before its sync", 13, REPLICA + "core.writer:ReadyWriter.write_manifest", count_at_record),
    Mutant("payload without a sync", 13, REPLICA + "disk.snapshots:SnapshotStore.write", write_without_sync),
    Mutant("retries applied again", 14, REPLICA + "apply.sessions:SessionTable.begin", judge_every_call_new),
    Mutant("late copies applied again", 14, REPLICA + "apply.sessions:SessionTable.begin", judge_late_copies_new),
    Mutant("results dropped early", 14, REPLICA + "apply.sessions:Session.drop_acknowledged", drop_results_too_early),
    Mutant("only one result cached", 14, REPLICA + "apply.sessions:SessionTable.record", record_and_forget),
    Mutant("expired sessions reopened", 14, REPLICA + "apply.sessions:SessionTable.begin", reopen_expired_sessions),
    Mutant("local failure swallowed", 15, REPLICA + "apply.state:ReplicatedState.fail", forget_failures),
    Mutant("exception text replicated", 15, REPLICA + "apply.commands:CommandRunner.run_batch", keep_the_text),
    Mutant(
        "version raised early",
        15,
        REPLICA + "calls.upgrades:UpgradeCoordinator._maybe_activate",
        raise_when_connected_members_can,
    ),
    Mutant(
        "old reports count", 15, REPLICA + "calls.upgrades:UpgradeCoordinator.on_peer_disconnected", remember_reports
    ),
    Mutant("newer entries applied", 15, REPLICA + "apply.entries:EntryRunner._activate", take_what_is_too_new),
    Mutant("results not compared", 15, REPLICA + "apply.state:ReplicatedState.add_results", do_nothing),
    Mutant(
        "compared without a majority",
        15,
        REPLICA + "integrity.divergence:DivergenceDetector._compare",
        agree_with_anybody,
    ),
    Mutant(
        "differing node serves on", 15, REPLICA + "integrity.divergence:DivergenceDetector._report_diverged", do_nothing
    ),
    Mutant("overruled node serves on", 15, REPLICA + "integrity.verdicts:Verdicts.maybe_halt", do_nothing),
    Mutant(
        "resync without the log", 15, REPLICA + "core.apply_pipeline:ApplyPipeline.rewind_to", go_back_without_the_log
    ),
    Mutant("lost acks still counted", 4, "octopii.raft.raw_node:RawNode.report_lost_entries", do_nothing),
    Mutant("lost entries forgotten", 16, "octopii.raft.raw_node:RawNode.restrict_voting", forget_promises),
    Mutant("quarantine not kept", 16, REPLICA + "disk.identity:IdentityStore.record_lost", do_nothing),
    Mutant("wiped node admitted", 16, "octopii.wire.handshake:_check_member", admit_wiped_nodes),
    Mutant("ENOSPC taken for success", 18, REPLICA + "core.writer:ReadyWriter._write", take_a_full_disk_for_success),
    Mutant(
        "EIO at a sync ignored", 18, REPLICA + "core.writer:ReadyWriter.on_sync_done", take_a_failed_sync_for_success
    ),
    Mutant(
        "failed snapshot recorded",
        18,
        REPLICA + "disk.snapshots:SnapshotStore.write",
        take_a_failed_snapshot_for_success,
    ),
    *CLOCK_MUTANTS,
    *QUARANTINE_MUTANTS,
    *STORE_MUTANTS,
    *JOB_MUTANTS,
    Mutant("compaction by oneself", 19, REPLICA + "apply.entries:EntryRunner.apply", compact_by_oneself),
    Mutant("other clusters admitted", 20, "octopii.wire.handshake:_check_target", admit_other_clusters),
    Mutant(
        "every peer trusted",
        20,
        REPLICA + "cluster.peers:Peers.cluster_id",
        trust_every_peer,
        further=(("octopii.wire.handshake:_check_target", admit_other_clusters),),
    ),
    Mutant("cluster created unasked", 20, REPLICA + "cluster.bootstrap:BootstrapCheck.missing", property_of([])),
    Mutant(
        "founding by a majority",
        20,
        REPLICA + "cluster.bootstrap:BootstrapCheck.missing",
        found_with_a_majority,
        profile="lost disks",
    ),
    Mutant(
        "late read index",
        21,
        REPLICA + "calls.reads:QueryQueue.__init__",
        begin_at_one,
        further=ONE_PROCESS,
        profile="restarts",
    ),
    Mutant(
        "late refusal of a forward",
        21,
        REPLICA + "calls.proposals:ProposalQueue.__init__",
        begin_at_one,
        further=(
            *ONE_PROCESS,
            (REPLICA + "calls.proposals:ProposalQueue.handle_forward_refused", take_refusals_from_anybody),
        ),
        profile="restarts",
    ),
    Mutant(
        "session of another cluster",
        21,
        REPLICA + "apply.sessions:new_session_id",
        number_sessions_by_index,
        further=(("octopii.sim.world.node:SimulatedNode._close_clients", do_nothing),),
        profile="rebuilds",
    ),
    Mutant(
        "comparisons share an entry",
        15,
        REPLICA + "apply.entries:EntryRunner._apply_system",
        compare_at_once,
        profile="comparisons",
    ),
    Mutant(
        "removed member not told",
        8,
        REPLICA + "cluster.peers:Peers.local_identity",
        forget_who_was_removed,
        profile="removals",
    ),
    Mutant(
        "calls before bootstrap", 20, REPLICA + "calls.proposer:EntryProposer._may_propose", propose_during_bootstrap
    ),
]


# --- what may catch them ----------------------------------------------------------------------------------------


def tests_of(module: ModuleType) -> dict[str, Check]:
    """Return the tests of a module, with one check for each set of parameters.

    Heavy tests are left out: most run only at night, and a known bug has to be caught before a release.
    """
    checks: dict[str, Check] = {}
    for name, function in vars(module).items():
        all_marks = getattr(function, "pytestmark", [])
        if not name.startswith("test_") or not inspect.isfunction(function) or _is_heavy(all_marks):
            continue
        marks = [mark for mark in all_marks if mark.name == "parametrize"]
        spans = []
        for mark in marks:
            given = mark.args[0]
            names = [part.strip() for part in given.split(",")] if isinstance(given, str) else [*given]
            rows = [
                row.values if isinstance(row, type(pytest.param())) else row if len(names) > 1 else (row,)
                for row in mark.args[1]
                if not _is_heavy(getattr(row, "marks", ()))
            ]
            spans.append([dict(zip(names, row)) for row in rows])
        for number, values in enumerate(itertools.product(*spans)):
            arguments = {key: value for chosen in values for key, value in chosen.items()}
            checks[f"{name.removeprefix('test_')}-{number}"] = with_fixtures(function, arguments)
    return checks


def _is_heavy(marks) -> bool:
    return any(mark.name == "heavy" for mark in marks)


def with_fixtures(function: Callable[..., None], arguments: dict[str, Any]) -> Check:
    """Return a test with its arguments, and with `monkeypatch` and `caplog` if it needs them.

    Raises `LookupError` for other fixtures. Such a test would always fail, and seem to catch every mutant.
    """
    missing = inspect.signature(function).parameters.keys() - arguments.keys()
    if not missing:
        return partial(function, **arguments)
    if not missing <= {"monkeypatch", "caplog"}:
        raise LookupError(f"{function.__name__} asks for {sorted(missing)}")

    def check() -> None:
        heard = Heard()
        logging.getLogger().addHandler(heard)
        try:
            with pytest.MonkeyPatch.context() as patch:
                given = {"monkeypatch": patch, "caplog": heard}
                function(**arguments, **{name: given[name] for name in missing})
        finally:
            logging.getLogger().removeHandler(heard)

    return check


class Heard(logging.Handler):
    """The log output, with the interface of `caplog`."""

    def __init__(self) -> None:
        super().__init__()
        self.records: list[logging.LogRecord] = []

    def emit(self, record: logging.LogRecord) -> None:
        """Record a line."""
        self.records.append(record)

    @property
    def text(self) -> str:
        """All lines."""
        return "\n".join(map(self.format, self.records))


LIKELY: dict[int, tuple[ModuleType, ...]] = {
    3: (DISK_TESTS,),
    10: (READS_TESTS,),
    13: (SNAPSHOTS_TESTS,),
    14: (SESSIONS_TESTS,),
    15: (FAILURES_TESTS, UPGRADES_TESTS, DIVERGENCE_TESTS, VERDICTS_TESTS),
    4: (QUARANTINE_TESTS,),
    16: (LOG_REPAIR_TESTS, QUARANTINE_TESTS, IDENTITY_TESTS),
    18: (DISK_TESTS,),
    19: (CLOCK_TESTS,),
    8: (REMOVAL_TESTS, LATE_REPLIES_TESTS, IDENTITY_TESTS),
    20: (IDENTITY_TESTS,),
    21: (LATE_REPLIES_TESTS, SESSIONS_TESTS),
    25: (LEASES_TESTS, STORE_TESTS, PROGRAMS_TESTS),
    26: (TABLE_TESTS, SCHEDULES_TESTS, SIMULATED_JOBS_TESTS),
}
"""Where a class of bug is looked for first, in this order, which saves time and nothing else."""


def families(seeds: int, *, number: int = 0) -> dict[str, dict[str, Check]]:
    """Return all checks that may catch a mutant of a class."""
    modules = dict.fromkeys((*LIKELY.get(number, ()), *MODULES))
    named = {name: check for module in modules for name, check in tests_of(module).items()}
    return {"named": named, "simulator": {f"seed {seed}": partial(simulate, seed) for seed in range(seeds)}}


def simulate(seed: int) -> None:
    """Run the simulator once. The profiles are used in turn."""
    Simulation(seed=seed, profile="all").run()


def main() -> None:
    """Test all mutants and print the table. Returns 1 if one was not caught."""
    seeds = int(sys.argv[1]) if len(sys.argv) > 1 else 50
    rows = [(mutant, catchers(mutant, families(seeds, number=mutant.number))) for mutant in MUTANTS]
    print(table(rows))
    sys.exit(any(not any(caught.values()) for _, caught in rows))


if __name__ == "__main__":
    main()
