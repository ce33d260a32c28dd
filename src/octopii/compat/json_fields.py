"""The JSON fields of 0.1, which stand beside the new ones. Reading them cannot cause a warning."""

from typing import Any

from octopii.version import LEASE_UNTIL_VERSION

_STATUS = {
    "commit": "commit_index",
    "applied": "applied_index",
    "machine": "state_machine",
    "protocol": "protocol_version",
    "standstill": "cluster_halted",
    "stopped_at": "halted_at",
}
_DIGEST = {"agreed": "agreed_index", "differing": "diverged"}
_VERIFY = {"sound": "intact", "damaged": "corrupt"}


def with_old_status_fields(status: dict[str, Any]) -> dict[str, Any]:
    """Return the status of a node with both names of its fields."""
    return _with_copies(status, _STATUS) | {"digest": _with_copies(status["digest"], _DIGEST)}


def with_old_verify_fields(summary: dict[str, Any]) -> dict[str, Any]:
    """Return the summary of `wal verify` with both names of its fields."""
    return _with_copies(summary, _VERIFY)


def old_task_fields(task: Any, clock: Any, cluster_version: int) -> dict[str, float]:
    """Return `lease_until` for DESCRIBE of the task queue: a date in UTC seconds, or 0 without a worker."""
    if cluster_version < LEASE_UNTIL_VERSION:
        return {}
    return {"lease_until": clock.now() + (task.lease_until - clock.monotonic()) if task.is_claimed else 0.0}


def _with_copies(record: dict[str, Any], names: dict[str, str]) -> dict[str, Any]:
    return record | {old: record[new] for old, new in names.items()}
