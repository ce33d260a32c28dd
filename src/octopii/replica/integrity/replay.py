"""Keeps a node from serving a state that other code has made of acknowledged commands.

A node that starts applies the entries after its newest snapshot with the code that it has now. Two things guard that.

**Checkpoints.** While it serves, a node saves the digests of its state about once a second, and at a clean stop. A
replay that reaches this entry with other digests halts the node, whether the hash of the code has changed or not.

**Confirmation.** Commands may have been acknowledged after the checkpoint, here or by other members. So a node whose
code has changed is *unconfirmed*: it votes and replicates, but refuses calls, takes no snapshot, keeps its checkpoint,
and has no say in comparisons. Its state is *trusted* up to its snapshot, a checkpoint that the replay has matched, or a
comparison in which it agreed with a confirmed member. It asks for a read index, which covers all that was acknowledged.
Once it has applied that entry, it is confirmed if one of these holds:

- The state is trusted up to the read index, or up to the last command.
- The confirmed members run the same code, and one of them has applied all later entries with it.
- All members are unconfirmed, and stopped cleanly at trusted entries. Nobody has acknowledged the later ones.

If a field has another type than on all confirmed members, no comparison covers it, and the node takes the leader's
snapshot. So does one that disagrees only because it stopped before they changed to its code. Any other that disagrees
halts, and is unconfirmed at its next start, with any code. One without other members halts too. Otherwise it waits.
The new code is on disk before the node serves.

The *others* may have changed their code, too. A node that finds this out while it catches up, such as a new member, is
unconfirmed until it has been compared, but does not wait for members that are unconfirmed themselves.

`Config.accept_replay` drops the checkpoint, and stands in for a confirmation that no member gives. A directory of
release 1.0 has no checkpoint, and is accepted as it is.

A standby (`octopii.replica.deploy`) runs no commands of other code, so it needs no confirmation, unless it has no other
members: then it replays its log as described here, and vouches for the result once that is confirmed.
"""

from collections.abc import Callable, Iterator
from typing import Final

import msgspec

from octopii.errors import ShuttingDown
from octopii.replica.apply.work import ApplyResult, DigestResult, DigestWork, FailureCause, LocalFailure
from octopii.replica.apply.write_digests import StateDigests
from octopii.replica.cluster.catch_up import CatchUp
from octopii.replica.core.apply_pipeline import ApplyPipeline
from octopii.replica.core.local_node import LocalNode
from octopii.replica.core.peer_health import PeerHealthTable
from octopii.replica.core.writer import ReadyWriter
from octopii.replica.disk.checkpoint import Checkpoint
from octopii.replica.disk.data_directory import packages_digest
from octopii.replica.integrity.divergence import DivergenceDetector
from octopii.replica.integrity.resync import Resync
from octopii.wire.peer_messages import CodeStatus, MemberStatus

CHECKPOINT_SECONDS = 1.0
"""Seconds between two checkpoints while commands arrive. Each may cost a sync."""

PATIENCE_ELECTIONS = 4
"""Election timeouts after which a node that waits for confirmation warns. It usually needs less than two."""


class ReplayCheck:
    """The checkpoints and the confirmation of one node; see the module's docstring."""

    def __init__(
        self,
        node: LocalNode,
        pipeline: ApplyPipeline,
        writer: ReadyWriter,
        health: PeerHealthTable,
        detector: DivergenceDetector,
        resync: Resync,
        catch_up: CatchUp,
        request_numbers: Iterator[int],
        halt: Callable[[LocalFailure], None],
    ) -> None:
        self._node, self._pipeline, self._writer, self._health = node, pipeline, writer, health
        self._detector, self._resync, self._catch_up, self._halt = detector, resync, catch_up, halt
        self._store = node.directory.checkpoints
        self._code = node.directory.program.code
        packages = "" if node.config.program else packages_digest(node.directory.program)
        self._runtime = "-".join(node.directory.program.runtime) + packages
        self.context: Final = next(request_numbers).to_bytes(8, "little")
        """Of the request for the read index."""
        self._is_new = node.directory.identity.is_empty
        self._trusted_index = pipeline.dispatched_index
        self._own_end = node.directory.store.last_index()
        self._read_index = self._last_command_index = self._stopped_at = 0
        self._ask_at = self._next_checkpoint = node.clock.now
        self._waits_since: float | None = None  # when nothing was left to do but wait for the others
        self._awaited_sync = 0  # makes the new code durable
        self._pending_work = 0
        self._is_stopping = False
        self._may_vouch = node.config.accept_replay  # for itself, if no member confirms or contradicts it
        self._was_unconfirmed = False
        self._is_inherited = False
        self.is_alone: Final = node.directory.is_only_member
        self.is_active: bool = True
        """Whether `tick` has something to do."""
        self._start()

    def _start(self) -> None:
        node, found = self._node, self._store.newest
        if self._is_new:
            self._store.save(Checkpoint(self._code))
        elif found is not None and node.config.accept_replay:
            self._begin_confirmation()
        elif found is not None:
            if found.digests.index > node.directory.store.last_index():  # the disk has lost these entries
                found = _without_digests(found)
            if found.digests.index > self._pipeline.dispatched_index:
                self._request_digests(expected=found.digests)
            self._detector.suspects.on_agreed(node.config.node_id, found.agreed_index)
            self._stopped_at = found.digests.index if found.is_final else 0
            is_other_program = bool(found.program) and not node.directory.local_program.runs(found.program)
            has_changed = found.code != self._code or is_other_program
            may_answer = not (has_changed or found.is_standby)
            self._store.save(msgspec.structs.replace(found, is_final=False) if may_answer else found)
            if has_changed or found.is_disputed:
                self._begin_confirmation()
        node.directory.sync()
        self.publish()

    @property
    def _is_unconfirmed(self) -> bool:
        return self._node.availability.unconfirmed is not None

    @property
    def _checkpoint_index(self) -> int:
        return self._store.newest.digests.index if self._store.newest is not None else 0

    @property
    def has_never_served(self) -> bool:
        """Whether this is a new member that waits for its first confirmation. It has no state to lose."""
        return self._store.newest is not None and self._store.newest.code is None

    @property
    def has_run_commands(self) -> bool:
        """Whether this process has run the user's code for an entry."""
        return self._last_command_index > 0

    def publish(self) -> None:
        """Update what this node tells the other parts, and the other members, about its code."""
        saved, is_unconfirmed = self._store.newest, self._is_unconfirmed
        self._node.programs[self._node.config.node_id] = CodeStatus(
            code=self._code,
            since=saved.since if saved is not None else 0,
            is_unconfirmed=is_unconfirmed,
            needed_comparison=self._read_index and self._read_index + 1,  # a restored one may lack fields
            stopped_at=self._stopped_at if is_unconfirmed else 0,
            runtime=self._runtime,
        )

    # --- events -------------------------------------------------------------------------------------------------------

    def on_applied(self, result: ApplyResult) -> None:
        """Entries have been applied."""
        self._is_inherited = result.standing.is_inherited
        if result.checked_index:
            self._trusted_index = max(self._trusted_index, result.checked_index)
        if result.last_command_index != self._last_command_index:
            self._last_command_index, self.is_active = result.last_command_index, True
        if not self._catch_up.is_done or self._node.availability.is_replay_unchecked:
            self._node.availability.is_replay_unchecked = result.index < self._checkpoint_index

    def on_restored(self, index: int, *, is_inherited: bool) -> None:
        """A snapshot has replaced the state. Only confirmed members take snapshots."""
        self._is_inherited = is_inherited
        self._trusted_index = max(self._trusted_index, index)
        if index >= self._checkpoint_index:
            self._node.availability.is_replay_unchecked = False

    def on_read_index(self, index: int) -> None:
        """The leader has named an entry that no acknowledged command follows. The first response counts."""
        self._read_index = self._read_index or index
        self.publish()

    def on_member_status(self, status: MemberStatus) -> None:
        """Ask for a confirmation if other code may have applied the entries that this node is catching up on."""
        peer = status.program
        if self._catch_up.is_done or self._was_unconfirmed or peer.is_unconfirmed or status.halted_at:
            return
        local, saved = self._node.directory.local_program, self._store.newest
        if local.is_exact and (self._is_inherited or (saved is not None and saved.program and saved.digests.index)):
            return  # the log says which commands are those of this code
        has_other_code = peer.code not in ("", self._code) and status.digest_index > 0  # founders have no digests yet
        if has_other_code or peer.since > max(self._trusted_index, self._checkpoint_index):
            self._may_vouch = self._may_vouch or not self._is_new
            if self._is_new:
                self._store.update(code=None)
            self._begin_confirmation()

    def on_diverged(self, failure: LocalFailure) -> None:
        """Forget the digests of a state that the others have outvoted. A replay may well give the right one."""
        saved = self._store.newest
        if saved is not None:
            saved = saved if self._is_unconfirmed else _without_digests(saved)
            newest = self._node.directory.snapshots.newest
            if newest is not None and failure.cause is FailureCause.DIVERGENCE:
                saved = msgspec.structs.replace(saved, diverged_until=newest.index)
            self._store.save(msgspec.structs.replace(saved, is_disputed=failure.is_between_programs))
            self._writer.require_sync()

    def tick(self) -> None:
        """Go on with the confirmation, or save a checkpoint that is due."""
        node, saved = self._node, self._store.newest
        if saved is not None and not self._store.is_written:
            self._store.save(saved)
        elif node.availability.failure is not None:
            return
        elif self._is_unconfirmed:
            if node.availability.unchecked_code is not None and (node.availability.standby is None or self.is_alone):
                self._continue_confirmation()
        elif saved is not None and self._last_command_index <= saved.digests.index:
            self.is_active = False
        elif self._catch_up.is_done and node.clock.now >= self._next_checkpoint and not self._pending_work:
            self._next_checkpoint = node.clock.now + CHECKPOINT_SECONDS
            self._request_digests()

    # --- checkpoints --------------------------------------------------------------------------------------------------

    def _request_digests(self, expected: StateDigests | None = None) -> None:
        self._pending_work += 1
        self._node.outbox.submit(DigestWork(expected))

    def begin_at_stop(self) -> bool:
        """Save a last checkpoint; False if there is nothing to save. No call gets a result from now on."""
        availability = self._node.availability
        self._is_stopping = self._pipeline.applied_index > 0 and not (availability.failure or availability.unconfirmed)
        if self._is_stopping:
            self._request_digests()
        return self._is_stopping

    @property
    def is_idle(self) -> bool:
        """Whether a stop has no checkpoint to wait for."""
        return not self._pending_work

    def on_digests(self, result: DigestResult) -> None:
        """Save the digests, if they cover what earlier processes of this node have applied."""
        self._pending_work -= 1
        digests, saved = result.digests, self._store.newest
        if digests is None or self._is_unconfirmed or self._node.availability.failure is not None:
            return
        is_final = self._is_stopping and not self._pending_work
        has_replayed = digests.index >= (self._stopped_at or self._own_end) or self._catch_up.is_done
        if has_replayed and digests.index >= self._checkpoint_index:
            agreed = self._detector.suspects.agreed_index(self._node.config.node_id)
            saved = saved or Checkpoint(self._code)
            self._store.save(msgspec.structs.replace(saved, digests=digests, is_final=is_final, agreed_index=agreed))
            self.is_active = True

    # --- confirmation -------------------------------------------------------------------------------------------------

    def _begin_confirmation(self) -> None:
        self.is_active = self._was_unconfirmed = True
        text = f"node {self._node.config.node_id} is checking that its state is the acknowledged one with this code"
        self._node.availability.set_unchecked_code(ShuttingDown(text))
        self.publish()

    def _continue_confirmation(self) -> None:
        node = self._node
        if self._awaited_sync:
            if self._writer.has_synced(self._awaited_sync):
                node.availability.set_unchecked_code(None)
                self.publish()
                node.logger.info("has confirmed its state, and serves with code %s", self._code or "unknown")
            else:
                self._writer.require_sync()
        elif not self._read_index:
            if node.leadership.leader and node.clock.now >= self._ask_at:
                self._ask_at = node.clock.now + node.config.election_timeout / 2
                node.raft.read_index(self.context)
        elif self._pipeline.applied_index >= self._read_index and not self._pipeline.is_restoring:
            self._decide()

    def _decide(self) -> None:
        node, own = self._node, self._node.config.node_id
        members = node.directory.membership.members.by_id.keys() - {own}
        present = {peer: program for peer, program in node.connected_programs().items() if peer != own}
        witnesses = {
            peer: program
            for peer, program in present.items()
            if not (program.is_unconfirmed or self._health.halted_at(peer) or peer in self._detector.diverged)
        }
        verdict = self._detector.compare_with(witnesses.keys(), after=self._trusted_index)
        trusted = self._trusted_index = max(self._trusted_index, verdict.agreed_index)
        is_same_code = bool(self._code) and {each.code for each in witnesses.values()} == {self._code}
        stops = [self._stopped_at, *(program.stopped_at for program in present.values())]
        if (
            trusted >= min(self._read_index, self._last_command_index)
            or (is_same_code and min(each.since for each in witnesses.values()) <= trusted)
            or (present.keys() == members and min(stops) > 0 and max(stops) <= trusted)
        ):
            self._confirm(witnesses)
        elif verdict.failure is not None and is_same_code and self._has_stopped_before(witnesses):
            self._resync.fetch_unchecked()
        elif verdict.failure is not None:
            self._halt(verdict.failure)
        elif verdict.unchecked_index > self._read_index and self._may_vouch:
            self._confirm(witnesses)
        elif verdict.unchecked_index > self._read_index:
            self._resync.fetch_unchecked()
        else:
            self._wait(is_alone=not members, has_witness=bool(witnesses), has_heard_all=present.keys() == members)

    def _has_stopped_before(self, witnesses: dict[int, CodeStatus]) -> bool:
        """Whether the earlier code has applied on these members all that it has applied here."""
        is_known = self.has_never_served or self._stopped_at > 0
        return is_known and all(each.since >= max(self._stopped_at, 1) for each in witnesses.values())

    def _wait(self, *, is_alone: bool, has_witness: bool, has_heard_all: bool) -> None:
        """Nothing confirms or contradicts the state so far."""
        node = self._node
        if self._waits_since is None:
            self._waits_since = node.clock.now
        is_late = node.clock.now > self._waits_since + PATIENCE_ELECTIONS * node.config.election_timeout
        if self._may_vouch and (is_late or (has_heard_all and not has_witness)):
            self._confirm({})
        elif is_alone:
            self._halt(LocalFailure(self._trusted_index + 1, self._unchecked_text(), FailureCause.REPLAY))
        elif is_late:
            self._warn_of_waiting()

    def _confirm(self, witnesses: dict[int, CodeStatus]) -> None:
        """Record the new code. Unless the operator has dropped the digests, they hold for it too."""
        saved = self._store.newest or Checkpoint(self._code)
        since, earlier_since = saved.since, saved.earlier_since
        if saved.code is None:
            since = max((each.since for each in witnesses.values() if each.code == self._code), default=0)
        elif saved.code != self._code:
            since, earlier_since = max(self._trusted_index, 1), saved.since
        digests = StateDigests() if self._node.config.accept_replay else saved.digests
        self._record_code(since, earlier_since, digests)
        self._awaited_sync = self._writer.require_sync()

    def inherit(self, *, since: int) -> None:
        """Record the code of a standby that is about to serve. Its program has had the state since this entry."""
        if not (self._node.directory.local_program.is_exact or self.is_alone):
            return  # other code with the same name may have acknowledged the later commands, so it needs a confirmation
        saved = self._store.newest or Checkpoint(self._code)
        if saved.code == self._code and self._node.directory.local_program.runs(saved.program):
            digests = StateDigests() if self._node.config.accept_replay else saved.digests
            self._record_code(saved.since, saved.earlier_since, digests)
        else:
            self._record_code(since, saved.since if saved.since != since else saved.earlier_since, StateDigests())
        self._was_unconfirmed = self.is_active = True
        self._node.availability.set_unchecked_code(None)

    def _record_code(self, since: int, earlier_since: int, digests: StateDigests) -> None:
        self._store.update(
            code=self._code, since=since, earlier_since=earlier_since, digests=digests,
            is_final=False, agreed_index=0, is_disputed=False,
        )  # fmt: skip
        self._node.directory.remember_state_machine()
        self._node.availability.is_replay_unchecked = False

    def _unchecked_text(self) -> str:
        before = self._store.newest.code if self._store.newest is not None else None
        why = f"its code has changed from {before or 'unknown'} to {self._code or 'unknown'}"
        if before in (None, self._code):
            why = "the members have run different code"
        return (
            f"{why}, and it cannot check that "
            f"the commands in entries {self._trusted_index + 1} to {self._read_index} have the acknowledged effect "
            "(no snapshot has them, and they came just before a kill, or the fields of the state have changed since)"
        )

    def _warn_of_waiting(self) -> None:
        availability = self._node.availability
        if not availability.waits_for_confirmation:
            availability.waits_for_confirmation = text = (
                f"node {self._node.config.node_id} serves nobody: {self._unchecked_text()}, and no other member has "
                "confirmed it; start one member with the earlier code, or one with --accept-replay (accept_replay=True "
                "when embedded) to go on with what this code makes of the log"
            )
            availability.set_unchecked_code(ShuttingDown(text))


def _without_digests(checkpoint: Checkpoint) -> Checkpoint:
    return msgspec.structs.replace(checkpoint, digests=StateDigests(), is_final=False)
