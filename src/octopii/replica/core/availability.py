"""Who leads, and whether this node may serve calls. All parts of a replica ask here."""

from collections.abc import Callable

import msgspec

from octopii.base.advice import WAIT_FOR_REPLAY
from octopii.errors import (
    ClusterHalted,
    DiskFull,
    NoCluster,
    NodeHalted,
    NoLeader,
    OctopiiError,
    RemovedNode,
    ShuttingDown,
)
from octopii.replica.apply.work import FailureCause, LocalFailure
from octopii.wire.failures import failure_from_error
from octopii.wire.handshake import SharedSettings
from octopii.wire.peer_messages import HEALTHY, Diagnosis, Fitness, Resource
from octopii.wire.requests import Failure

CLUSTER_HALT_PREFIX = "the cluster has halted: no reachable member applies commands; "

_AWAITED = {
    Resource.PROCESSOR: "a processor",
    Resource.DISK: "its disk",
    Resource.STATE_MACHINE: "its state machine",
    Resource.NETWORK: "the network",
}


def describe_slowness(diagnosis: Diagnosis) -> str:
    """Say what a node waits for, unless it is healthy."""
    if diagnosis.resource is None:
        return ""
    return f"it waits for {_AWAITED[diagnosis.resource]} far longer than the other members"


class Leadership(msgspec.Struct):
    """The leader as this node knows it; shared by all parts of a replica."""

    node_id: int
    leader: int = 0
    leader_address: str = ""
    settings: SharedSettings | None = None
    """The leader's settings; None if they are unknown, or those of this node."""
    term: int = 0
    since: float = 0.0
    """When this node learnt of the current leader, in monotonic seconds."""
    has_no_cluster: bool = False
    """Whether this node does not belong to a cluster yet."""
    waits_for: str = ""
    """Why a node with a member list is no member at the moment."""

    def no_leader(self, text: str = "the cluster has no leader at the moment") -> NoLeader:
        """The error for a call that found no leader. `text` is not used while the node has no cluster."""
        if self.has_no_cluster and self.waits_for:
            text = f"node {self.node_id} does not belong to a cluster yet: {self.waits_for}"
        elif self.has_no_cluster:
            text = (
                f"node {self.node_id} does not belong to a cluster yet: a new cluster begins when all initial members "
                "run, one of them with --initial-leader (is_initial_leader when embedded)"
            )
        return NoLeader(text, leader=self.leader or None)

    @property
    def is_leader(self) -> bool:
        """Whether this node leads."""
        return self.leader == self.node_id

    def failure(self, error: OctopiiError, request_id: int) -> Failure:
        """Convert an error to its wire form, with the leader's address as a hint."""
        return failure_from_error(error, request_id, leader=self.leader, leader_address=self.leader_address)


class ApplyStall(msgspec.Struct, frozen=True):
    """A call of the state machine that does not return: where it is, and what to do."""

    place: str
    activity: str
    remedy: str
    seconds: float
    needs_restart: bool = False
    """Whether only a restart can end the call. A query is interrupted, and a snapshot just takes its time."""
    is_query: bool = False


class Availability:
    """Decides whether this node may serve calls, and with which error it refuses them.

    `refusal` counts for all calls, `write_refusal` for commands; None accepts them. The first of these facts decides:

    1. The node is shutting down.
    2. It takes no part in its cluster (`exclusion`): it was removed, its peers refuse it, or it has another history
       than the leader. It does not campaign or vote. A removed node still votes: a candidate that does not know of the
       removal yet may need that vote for a quorum (thesis, section 4.2.2).
    3. It has stopped applying (`failure`). It keeps its log and its vote. Clients try another node, unless the cluster
       has halted: this node and all voters that it is connected to have stopped, and together they are a majority. The
       halt ends when a voter that applies is connected again, usually after a restart.
    4. Its state is `unconfirmed`: it is a `standby` (`octopii.replica.deploy`), it has `unchecked_code`
       (`octopii.replica.integrity.replay`), or a receipt has `contradicted` it, and it has not halted for that yet.
    5. It belongs to no cluster, and cannot create one by itself.
    6. It leads, and a disk that each commit needs has no space at all. Queries are still served.

    Before that, and with full memory, only the commands that add data are refused; see `calls/shortage.py`.
    """

    def __init__(self, leadership: Leadership, on_refusal: Callable[[OctopiiError], None]) -> None:
        """`on_refusal` is called with each new error, to refuse the calls that are queued."""
        self._leadership = leadership
        self._on_refusal = on_refusal
        self.refusal: OctopiiError | None = None
        self.write_refusal: OctopiiError | None = None
        self._shutdown: ShuttingDown | None = None
        self.is_stopping: bool = False
        """Whether an orderly stop has begun. Calls are still served while leadership is transferred."""
        self.exclusion: OctopiiError | None = None
        self.has_other_history: bool = False
        """Whether the reason for the `exclusion` is that its committed entries contradict the leader's."""
        self.failure: LocalFailure | None = None
        self.halt_text: str = ""
        """Why this node has stopped applying, and what to do; empty if it applies."""
        self.cluster_halt: str = ""
        """Why the cluster has halted; empty if it has not."""
        self._halt: OctopiiError | None = None
        self._is_halt_final = False
        self.standby: ShuttingDown | None = None
        self.unchecked_code: ShuttingDown | None = None
        self.contradicted: ShuttingDown | None = None
        self.unconfirmed: ShuttingDown | None = None
        self.waits_for_confirmation: str = ""
        """What an operator has to do about an unconfirmed state; empty if nothing."""
        self.is_replay_unchecked: bool = False
        """Whether the replay has yet to reach its checkpoint. No snapshot may replace the log before that."""
        self._no_cluster: NoCluster | None = None
        self.disks_full: DiskFull | None = None
        self.leads_with_low_disk: bool = False
        """Whether this node leads although its disk is low, because no other member can."""
        self.is_majority_full: bool = False
        """Whether so many other voters have no disk space at all that no entry could be committed."""
        self.stall: ApplyStall | None = None
        """Set by the driver while a call of the state machine takes long."""
        self._has_stalled_in_query = False  # outlasts the stall for as long as the node is sick
        self.diagnosis: Diagnosis = HEALTHY
        """How this node compares with the others; see `octopii.replica.health`."""
        self.is_sick: bool = False
        self.is_under_dev: bool = False
        """Whether `octopii dev` runs the node. It restarts the node by itself, and lacks the options of `serve`."""
        self.command_remedy: str = ""
        """What to do about a command that halts or blocks a node of `octopii dev` or of a test; empty for others."""
        self.replay_advice: str = ""
        """What the state machine advises before any remedy that accepts a replay; empty if nothing."""

    def _update(self) -> None:
        before = self.write_refusal
        self.unconfirmed = self.standby or self.unchecked_code or self.contradicted
        self.refusal = self._shutdown or self.exclusion or self._halt or self.unconfirmed or self._no_cluster
        self.write_refusal = self.refusal or self.disks_full
        if self.write_refusal is not None and self.write_refusal is not before:
            self._on_refusal(self.write_refusal)

    def shut_down(self, error: ShuttingDown) -> None:
        """Refuse all calls with `error` from now on."""
        self._shutdown = error
        self._update()

    def exclude(self, error: OctopiiError) -> None:
        """Stop taking part in the cluster because of `error`. The first one counts."""
        if self.exclusion is None:
            self.exclusion = error
            self._update()

    def exclude_for_history(self, text: str) -> None:
        """Stop taking part because the leader has another history. Clients try another node."""
        if self.exclusion is None:
            self.has_other_history = True
            self.exclude(NodeHalted(text))

    @property
    def was_removed(self) -> bool:
        """Whether this node knows that it was removed from the cluster."""
        return isinstance(self.exclusion, RemovedNode) and not self._leadership.has_no_cluster

    @property
    def has_confirmed_state(self) -> bool:
        """Whether the node applies the log, and is neither a standby nor waits for a confirmation."""
        return self.failure is None and self.unconfirmed is None

    @property
    def waits_for_dev(self) -> bool:
        """Whether the node has halted in a replay, which `octopii dev` accepts with a restart."""
        return self.is_under_dev and self.failure is not None and self.failure.cause is FailureCause.REPLAY

    def halt(self, failure: LocalFailure) -> None:
        """The state machine has stopped at an error that is local to this node."""
        self.failure = failure
        self._refuse_halted(failure, whole_cluster=False)

    def make_halt_final(self) -> None:
        """No resync will end the halt, so the calls of this process, which have no other node, need not wait."""
        assert self.failure is not None
        self._is_halt_final = True
        self._refuse_halted(self.failure, whole_cluster=bool(self.cluster_halt))

    def resume(self) -> None:
        """The state that had caused the failure was replaced."""
        self.failure = self._halt = None
        self._is_halt_final = False
        self.halt_text = self.cluster_halt = ""
        self._update()

    def describe_halt(self, failure: LocalFailure) -> str:
        """Say why the node has stopped applying, and what to do."""
        remedy = failure.remedy
        if failure.cause is FailureCause.LOCAL_ERROR and self.command_remedy:
            remedy = self.command_remedy
        elif self.waits_for_dev:
            remedy = WAIT_FOR_REPLAY
        elif self.replay_advice and (failure.cause is FailureCause.REPLAY or failure.is_against_receipt):
            remedy = f"{self.replay_advice}.\nIn any case, {remedy}"
        return f"{failure.describe(self._leadership.node_id)}; {remedy}"

    def _refuse_halted(self, failure: LocalFailure, *, whole_cluster: bool) -> None:
        text = self.halt_text = self.describe_halt(failure)
        self.cluster_halt = CLUSTER_HALT_PREFIX + text if whole_cluster else ""
        refusal = NodeHalted(text) if self._is_halt_final else ShuttingDown(text)
        self._halt = ClusterHalted(self.cluster_halt) if whole_cluster else refusal
        if self.waits_for_dev:  # calls wait, as during any restart
            self._halt = ShuttingDown(text)
        self._update()

    def check_cluster(self, *, all_halted: bool, reaches_majority: bool) -> None:
        """Recognize a halted cluster, or its end. `all_halted` is about the voters that this node is connected to."""
        was_halted = bool(self.cluster_halt)
        is_halted = all_halted and (was_halted or (reaches_majority and self.exclusion is None))
        if self.failure is not None and is_halted != was_halted:
            self._refuse_halted(self.failure, whole_cluster=is_halted)

    def set_unchecked_code(self, error: ShuttingDown | None) -> None:
        """Refuse calls with `error` until the replay with this code is confirmed; None once it is."""
        self.unchecked_code = error
        if error is None:
            self.waits_for_confirmation = ""
        self._update()

    def wait_for_confirmation(self, advice: str) -> None:
        """No member confirms the replay, so tell callers and the status what an operator has to do."""
        assert self.unchecked_code is not None
        self.waits_for_confirmation = advice
        self.set_unchecked_code(ShuttingDown(advice))

    def set_contradicted(self, error: ShuttingDown | None) -> None:
        """Refuse calls with `error` until it is decided what follows from a receipt; None once it is."""
        self.contradicted = error
        self._update()

    def set_standby(self, error: ShuttingDown | None) -> None:
        """Refuse calls with `error` while the node stands by; None once it answers."""
        self.standby = error
        if error is not None:
            self.waits_for_confirmation = ""
        self._update()

    def set_diagnosis(self, diagnosis: Diagnosis) -> None:
        """Record how this node compares with the others."""
        self.diagnosis = diagnosis
        self.is_sick = diagnosis.fitness is Fitness.SICK

    def set_stall(self, stall: ApplyStall | None) -> None:
        """Record which call of the state machine takes long; None if none does."""
        self.stall = stall
        if stall is not None:
            self._has_stalled_in_query = stall.is_query
        elif not self.is_sick:
            self._has_stalled_in_query = False

    @property
    def sick_advice(self) -> str:
        """What an operator should do while the node is sick."""
        if self._has_stalled_in_query and self.diagnosis.resource is Resource.STATE_MACHINE:
            return "a slow query has held up its commands, and it recovers by itself after that query"
        return "check its host and its load"

    def set_no_cluster(self, error: NoCluster | None) -> None:
        """Refuse calls with `error` until the node belongs to a cluster; None once it does."""
        self._no_cluster = error
        self._update()

    def set_disks_full(self, full: bool) -> None:
        """Refuse all commands while this leader or its majority has no disk space even for deletes."""
        if full == (self.disks_full is not None):
            return
        text = (
            f"node {self._leadership.node_id} refuses writes, even deletes: the disks of too many members are full; "
            "free some disk space, and writes resume by themselves"
        )
        self.disks_full = DiskFull(text) if full else None
        self._update()
