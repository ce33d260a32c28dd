"""Converts exceptions to `Failure` messages, and back."""

from octopii.errors import (
    ApplyFailed,
    BadCertificate,
    CallTimeout,
    ClusterHalted,
    ClusterPaused,
    CommandError,
    ConfigError,
    ConnectionLost,
    DiskFull,
    MemoryFull,
    NoCluster,
    NodeHalted,
    NodeUnavailable,
    NoLeader,
    NotApplied,
    OctopiiError,
    OutcomeUnknown,
    Overloaded,
    OverloadTimeout,
    PermissionDenied,
    QueryNotSupported,
    RefusedError,
    RemovedNode,
    SessionExpired,
    ShuttingDown,
    TooLarge,
    VersionNotActive,
    WipedNode,
    WrongCluster,
)
from octopii.wire.entries import truncate_text
from octopii.wire.requests import HALTED, MEMORY_FULL, PAUSED, STANDBY, TIMEOUT, Failure, FailureKind


class StandingBy(ShuttingDown):
    """The refusal of a node with another program, which lasts until a deploy ends. Callers get `NodeUnavailable`."""


_KIND_BY_ERROR: dict[type[OctopiiError], FailureKind] = {
    NoCluster: FailureKind.NO_CLUSTER,
    NoLeader: FailureKind.NO_LEADER,
    Overloaded: FailureKind.OVERLOADED,
    TooLarge: FailureKind.TOO_LARGE,
    DiskFull: FailureKind.DISK_FULL,
    ShuttingDown: FailureKind.SHUTTING_DOWN,
    VersionNotActive: FailureKind.VERSION_NOT_ACTIVE,
    NotApplied: FailureKind.NOT_APPLIED,
    CallTimeout: FailureKind.CALL_TIMEOUT,
    ConnectionLost: FailureKind.CONNECTION_LOST,
    SessionExpired: FailureKind.SESSION_EXPIRED,
    OutcomeUnknown: FailureKind.OUTCOME_UNKNOWN,
    CommandError: FailureKind.COMMAND_ERROR,
    ApplyFailed: FailureKind.APPLY_FAILED,
    QueryNotSupported: FailureKind.QUERY_NOT_SUPPORTED,
    ConfigError: FailureKind.CONFIG_ERROR,
    WrongCluster: FailureKind.WRONG_CLUSTER,
    WipedNode: FailureKind.WIPED_NODE,
    RemovedNode: FailureKind.REMOVED_NODE,
    BadCertificate: FailureKind.BAD_CERTIFICATE,
    PermissionDenied: FailureKind.PERMISSION_DENIED,
    RefusedError: FailureKind.REFUSED,
}
_ERROR_BY_KIND = {kind: error for error, kind in _KIND_BY_ERROR.items()}

NOT_APPLIED_KINDS = frozenset(kind for error, kind in _KIND_BY_ERROR.items() if issubclass(error, NotApplied))
"""The kinds that guarantee that this try was not and will never be applied."""


def failure_from_error(error: OctopiiError, request_id: int, *, leader: int = 0, leader_address: str = "") -> Failure:
    """Convert an exception to a `Failure`.

    An exception without its own kind gets that of its nearest base class, or INTERNAL.
    """
    kind = next((_KIND_BY_ERROR[base] for base in type(error).__mro__ if base in _KIND_BY_ERROR), FailureKind.INTERNAL)
    detail, size, limit = "", 0, 0
    if isinstance(error, NoLeader):
        leader = leader or error.leader or 0
    elif isinstance(error, Overloaded):
        detail = error.limit
    elif isinstance(error, TooLarge):
        size, limit = error.size, error.limit
    elif isinstance(error, VersionNotActive):
        size, limit = error.needed, error.active
    elif isinstance(error, ApplyFailed):
        detail = error.exception
    elif isinstance(error, ConfigError):
        detail = error.field or ""
    elif isinstance(error, PermissionDenied):
        detail = error.needed
    elif isinstance(error, NodeHalted | ClusterHalted):
        detail = HALTED
    elif isinstance(error, StandingBy):
        detail = STANDBY
    if isinstance(error, MemoryFull | DiskFull):
        size = int(error.has_cleanup)
    return Failure(
        request_id=request_id,
        kind=kind,
        text=truncate_text(str(error)),
        leader=leader,
        leader_address=leader_address,
        detail=truncate_text(detail),
        size=size,
        limit=limit,
    )


def error_from_failure(failure: Failure) -> OctopiiError:
    """Convert a `Failure` to its exception.

    The cases below are the exceptions that have attributes, and those that share a kind. A newer exception, such as
    `ClusterHalted`, travels as the kind of its base class so that clients of 1.8 can read it; `detail` tells it apart.
    """
    kind = failure.kind
    text = failure.text
    if kind is FailureKind.NO_LEADER:
        return NoLeader(text or "the cluster has no leader at the moment", leader=failure.leader or None)
    if kind is FailureKind.DISK_FULL:
        return DiskFull(text, has_cleanup=failure.size > 0)
    if kind is FailureKind.OVERLOADED:
        return _overload_from_failure(failure)
    if kind is FailureKind.SHUTTING_DOWN:
        # A plain `ShuttingDown` would make workers, elections and registrations think that their own client is closed.
        return NodeHalted(text) if failure.detail == HALTED else NodeUnavailable(text)
    if kind is FailureKind.NOT_APPLIED and failure.detail == HALTED:
        return ClusterHalted(text)
    if kind is FailureKind.TOO_LARGE:
        return TooLarge(text, size=failure.size, limit=failure.limit)
    if kind is FailureKind.VERSION_NOT_ACTIVE:
        return VersionNotActive(text, needed=failure.size, active=failure.limit)
    if kind is FailureKind.APPLY_FAILED:
        return ApplyFailed(text, exception=failure.detail)
    if kind is FailureKind.CONFIG_ERROR:
        return ConfigError(text, field=failure.detail or None)
    if kind is FailureKind.PERMISSION_DENIED:
        return PermissionDenied(text, needed=failure.detail)
    return _ERROR_BY_KIND.get(kind, OctopiiError)(text)


def _overload_from_failure(failure: Failure) -> Overloaded:
    """Convert a failure of the kind OVERLOADED, whose `detail` names the limit. Some limits have their own class."""
    if failure.detail == MEMORY_FULL:
        return MemoryFull(failure.text, has_cleanup=failure.size > 0)
    if failure.detail == PAUSED:
        return ClusterPaused(failure.text)
    if failure.detail == TIMEOUT:
        return OverloadTimeout(failure.text)
    return Overloaded(failure.text, limit=failure.detail)
