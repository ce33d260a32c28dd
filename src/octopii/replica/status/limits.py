"""The limits that a healthy application can slowly reach: how much of each is in use, and the warning about it.

To add one, give it a row in `LIMITS` and in `Limits.measure`, and one in docs/reference.md. The status, the metrics and
the alert follow from that.
"""

from typing import Final

import msgspec

from octopii.replica.calls import subscriptions
from octopii.replica.calls.group import CallGroup
from octopii.replica.core.group import Core
from octopii.replica.core.usage import NEARLY_FULL_PART
from octopii.replica.snapshot.group import SnapshotGroup
from octopii.store import idempotency
from octopii.store.messages import MAX_LEASE_KEYS


class Limit(msgspec.Struct, frozen=True):
    """The words of a warning. `subject` may name `{node}`; `warning` is its name, if that is not "limit-<name>"."""

    subject: str
    unit: str
    remedy: str
    warning: str = ""
    state: str = "in use"


_STORE, _JOBS = "the built-in store", "the job queue"
_CLOSE_WATCHES = "close the watches and observed queries that are no longer needed"

LIMITS: Final = {
    "memory": Limit("the memory of node {node}", "bytes", "{memory}"),
    "disk": Limit(
        "the disk of node {node}",
        "free bytes",
        "enlarge the volume, or delete data and take a snapshot",
        state="needed for the next snapshot and disk_low_water_bytes",
    ),
    "keys": Limit(_STORE, "keys", "delete keys that are no longer needed", "store"),
    "key_bytes": Limit(_STORE, "bytes", "delete keys, or keep large values elsewhere", "store"),
    "leases": Limit(_STORE, "leases", "use one lease for several keys", "store"),
    "lease_keys": Limit("a lease", "keys", "spread the keys over several leases"),
    "jobs": Limit(_JOBS, "jobs", "start more workers, or cancel jobs", "jobs"),
    "job_bytes": Limit(_JOBS, "bytes", "start more workers, or cancel jobs", "jobs"),
    "tasks": Limit("the table of tasks", "names", "use fewer names of tasks, and pass what varies as an argument"),
    "schedules": Limit("the table of schedules", "schedules", "let one scheduled task enqueue the others"),
    "workers": Limit("the table of workers", "workers", "run fewer workers, each with a higher concurrency"),
    "rate_keys": Limit("the table of the rates of tasks", "keys", "use shorter periods, or fewer keys"),
    "idempotency_keys": Limit(
        "the table of idempotency keys", "keys", "raise max_idempotency_keys on all nodes, or lower idempotency_ttl"
    ),
    "idempotency_result_bytes": Limit(
        "the room for the results of idempotency keys",
        "bytes",
        "beyond it, the oldest results are dropped; return smaller results, or lower idempotency_ttl",
    ),
    "sessions": Limit(
        "the table of sessions", "sessions", "use one client in each process and close it, or raise max_sessions"
    ),
    "connections": Limit(
        "the table of clients of node {node}",
        "connections",
        "use one client in each process, or raise max_connections and the limit on open files",
    ),
    "subscriptions": Limit("the table of subscriptions of node {node}", "subscriptions", _CLOSE_WATCHES),
    "client_subscriptions": Limit("the share of one client on node {node}", "subscriptions", _CLOSE_WATCHES),
    "lock_waiters": Limit("the table of waiters for locks and jobs of node {node}", "places", "wait for fewer at once"),
}


class Limits(msgspec.Struct):
    """Reads the parts of a replica; changes none of them."""

    core: Core
    calls: CallGroup
    snapshots: SnapshotGroup

    def measure(self) -> dict[str, tuple[int, int]]:
        """Return what is used of each limit, and its maximum. A maximum of 0 is unknown."""
        node, pipeline, shortage, room = self.core.node, self.core.pipeline, self.calls.shortage, self.snapshots.room
        config, store, jobs, keys = node.config, pipeline.store_usage, pipeline.job_usage, pipeline.idempotency_usage
        watches, of_one_client, lock_waiters = self.calls.subscriptions.count()
        of_node = {
            "memory": (shortage.memory.used, shortage.memory_limit),
            "disk": (room.needed_bytes + config.disk_low_water_bytes, room.free_bytes or 1),
            "connections": node.connections.clients(),
            "subscriptions": (watches, subscriptions.MAX_SUBSCRIPTIONS),
            "client_subscriptions": (of_one_client, subscriptions.MAX_CLIENT_SUBSCRIPTIONS),
            "lock_waiters": (lock_waiters, subscriptions.MAX_LOCK_SUBSCRIPTIONS),
        }
        if node.availability.standby is not None:
            return of_node  # its state is not that of the cluster
        return of_node | {
            "keys": (store.keys, store.limits.keys),
            "key_bytes": (store.size_bytes, store.limits.size_bytes),
            "leases": (store.leases, store.limits.leases),
            "lease_keys": (store.lease_keys, MAX_LEASE_KEYS),
            "jobs": (jobs.jobs, jobs.limits.jobs),
            "job_bytes": (jobs.size_bytes, jobs.limits.size_bytes),
            "tasks": (jobs.tasks, jobs.limits.tasks),
            "schedules": (jobs.schedules, jobs.limits.tasks),
            "workers": (jobs.workers, jobs.limits.workers),
            "rate_keys": (jobs.rate_keys, jobs.limits.rate_keys),
            "idempotency_keys": (keys.keys, config.max_idempotency_keys),
            "idempotency_result_bytes": (keys.result_bytes, idempotency.MAX_RESULT_BYTES),
            "sessions": (pipeline.sessions, config.max_sessions),
        }

    def report(self) -> dict[str, dict[str, int]]:
        """Return the known limits for the status."""
        return {name: {"used": used, "max": maximum} for name, (used, maximum) in self.measure().items() if maximum}

    def warnings(self) -> dict[str, str]:
        """Return a warning for each limit that is nearly reached."""
        found: dict[str, str] = {}
        for name, (used, maximum) in self.measure().items():
            if maximum and used > NEARLY_FULL_PART * maximum:
                limit = LIMITS[name]
                amount = f"{used:,} of {maximum:,} {limit.unit} are {limit.state}"
                text = f"{limit.subject} is nearly full: {amount}; {limit.remedy}"
                text = text.format(node=self.core.node.config.node_id, memory=self._memory_remedy(maximum))
                found.setdefault(limit.warning or f"limit-{name}", text)
        return found

    def _memory_remedy(self, maximum: int) -> str:
        node = self.core.node
        setting = node.config.max_memory
        if node.config.node_id in node.raft.conf_state.learners:
            return "the cluster refuses no writes for a learner, so delete data or add memory before the node runs out"
        if maximum == setting:
            return "at this max_memory, the cluster refuses writes; delete data, or add memory and raise the setting"
        guard = "lower max_memory" if setting else "set max_memory"
        return (
            f"{self.calls.shortage.memory.system_limit_name} has room for no more, and the node would stop there; "
            f"delete data or add memory, and {guard} so that the cluster refuses writes before that"
        )
