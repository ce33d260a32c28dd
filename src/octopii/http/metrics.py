"""The metrics of a node in the text format of Prometheus.

All of them are computed from the node's status, jobs and methods when somebody asks. `METRICS` is the table
of those with one value; docs/status.md lists all. Names and units follow the conventions of Prometheus: base units, and
`_total` for counters.
"""

from collections import Counter
from collections.abc import Callable, Iterator, Mapping, Sequence
from typing import Any, Literal

import msgspec
from prometheus_client import CollectorRegistry, GCCollector, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from octopii import QueueInfo, ScheduleInfo
from octopii.http.job_reader import JobReport
from octopii.program import MethodCounts

Status = Mapping[str, Any]

PREFIX = "octopii_"

MAX_METHODS = 200
"""Commands that have their own series, and as many queries. A composite of many parts must not flood Prometheus."""


class SingleValue(msgspec.Struct, frozen=True):
    """A metric that is one number of the status."""

    name: str
    kind: Literal["counter", "gauge"]
    help: str
    value: Callable[[Status], float | None]
    """Returns None if the number is unknown, so that the metric has no sample."""


def _pending(name: str) -> Callable[[Status], float]:
    return lambda status: float(status["pending"][name])


def _statistic(name: str) -> Callable[[Status], float]:
    return lambda status: float(status["statistics"][name])


METRICS: tuple[SingleValue, ...] = (
    SingleValue("is_leader", "gauge", "1 on the leader, 0 on all others", lambda status: status["role"] == "leader"),
    SingleValue("has_leader", "gauge", "1 while the node knows a leader", lambda status: status["leader"] != 0),
    SingleValue("term", "gauge", "Term of Raft", lambda status: status["term"]),
    SingleValue("leader_changes_total", "counter", "Leaders that the node has seen", _statistic("leader_changes")),
    SingleValue("elections_total", "counter", "Elections that the node has started", _statistic("elections")),
    SingleValue("commit_index", "gauge", "Newest committed log entry", lambda status: status["commit_index"]),
    SingleValue("applied_index", "gauge", "Newest applied log entry", lambda status: status["applied_index"]),
    SingleValue(
        "applied_commands_total",
        "counter",
        "Commands that the state machine has run, whichever node received them",
        _statistic("applied_commands"),
    ),
    SingleValue("pending_commands", "gauge", "Accepted commands without a result", _pending("commands")),
    SingleValue("pending_command_bytes", "gauge", "Bytes of these commands", _pending("command_bytes")),
    SingleValue("pending_queries", "gauge", "Accepted queries without a result", _pending("queries")),
    SingleValue("apply_queue_entries", "gauge", "Committed log entries not applied yet", _pending("apply_entries")),
    SingleValue("apply_queue_bytes", "gauge", "Bytes of these entries", _pending("apply_bytes")),
    SingleValue(
        "log_entries",
        "gauge",
        "Entries in the log",
        lambda status: status["last_index"] - status["first_index"] + 1,
    ),
    SingleValue("log_bytes", "gauge", "Bytes of these entries", lambda status: status["log_bytes"]),
    SingleValue("snapshot_bytes", "gauge", "Size of the newest snapshot", lambda status: status["snapshot"]["bytes"]),
    SingleValue("snapshot_index", "gauge", "Log entry of that snapshot", lambda status: status["snapshot"]["index"]),
    SingleValue("disk_used_bytes", "gauge", "Bytes that the node's files take", lambda status: status["disk"]["used"]),
    SingleValue("disk_free_bytes", "gauge", "Free bytes on the node's volume", lambda status: status["disk"]["free"]),
    SingleValue("sessions", "gauge", "Open sessions of clients in the cluster", lambda status: status["sessions"]),
    SingleValue("store_keys", "gauge", "Keys of the built-in store", lambda status: status["store"]["keys"]),
    SingleValue("store_bytes", "gauge", "Bytes that these keys count", lambda status: status["store"]["bytes"]),
    SingleValue("store_leases", "gauge", "Leases of the built-in store", lambda status: status["store"]["leases"]),
    SingleValue("store_jobs", "gauge", "Jobs that count towards the limit", lambda status: status["store"]["jobs"]),
    SingleValue("store_job_bytes", "gauge", "Bytes of these jobs", lambda status: status["store"]["job_bytes"]),
    SingleValue(
        "refused_connections_total",
        "counter",
        "Connections refused because of a limit",
        lambda status: status["connections"]["refused"],
    ),
    SingleValue(
        "halted", "gauge", "1 if the node has stopped applying commands", lambda status: status["failure"] is not None
    ),
)

_OUTCOMES = {
    "commands_total": ("Commands that clients sent to the node, by outcome", "commands"),
    "queries_total": ("Queries that clients sent to the node, by outcome", "queries"),
}

_LIMIT_METRICS = {"used": "How much of a limit is in use", "max": "The maximum of that limit"}

_HISTOGRAMS = {
    "command_duration_seconds": ("From the arrival of a request with commands to its reply", "command"),
    "query_duration_seconds": ("From the arrival of a request with queries to its reply", "query"),
    "queue_duration_seconds": ("Wait of commands for the log entry before theirs, on the leader", "queue"),
    "replicate_duration_seconds": ("From a log entry's proposal to its commit, on the leader", "replicate"),
    "apply_duration_seconds": ("From the commit of a log entry until the state machine has run it", "apply"),
    "sync_duration_seconds": ("Duration of a sync of the log", "sync"),
}


def metric_families(status: Status, jobs: JobReport | None, methods: Sequence[MethodCounts] = ()) -> Iterator[Metric]:
    """Return all metrics of a node, given its status and, if they are known, its queues and schedules."""
    statistics = status["statistics"]
    build = GaugeMetricFamily(f"{PREFIX}build_info", "Version of Octopii", labels=["version"])
    build.add_metric([status["version"]], 1)
    yield build
    cluster = GaugeMetricFamily(
        f"{PREFIX}cluster_info", "Id of the node's cluster, if it has one", labels=["cluster_id"]
    )
    if status["cluster_id"]:
        cluster.add_metric([status["cluster_id"]], 1)
    yield cluster
    for one in METRICS:
        kind = CounterMetricFamily if one.kind == "counter" else GaugeMetricFamily
        yield kind(PREFIX + one.name, one.help, value=one.value(status))
    for name, (text, calls) in _OUTCOMES.items():
        yield _by_label(CounterMetricFamily(PREFIX + name, text, labels=["outcome"]), statistics[calls])
    yield _by_label(
        CounterMetricFamily(f"{PREFIX}snapshots_total", "Snapshots by what happened", labels=["event"]),
        statistics["snapshots"],
    )
    connections = {name: count for name, count in status["connections"].items() if name != "refused"}
    yield _by_label(
        GaugeMetricFamily(f"{PREFIX}connections", "Accepted connections, by who has connected", labels=["from"]),
        connections,
    )
    for name, (text, stage) in _HISTOGRAMS.items():
        yield _histogram(PREFIX + name, text, statistics["seconds"][stage], statistics["seconds_bounds"])
    yield from _method_metrics(methods)
    yield from _peer_metrics(status)
    yield _sick_members(status)
    if archive := status["archive"]:
        text = "Time for which the oldest entry has waited for the archive; 0 except on the leader"
        yield GaugeMetricFamily(f"{PREFIX}archive_age_seconds", text, value=archive["age_seconds"])
        yield CounterMetricFamily(f"{PREFIX}archive_gaps_total", "Gaps that the node has found", value=archive["gaps"])
    for field, text in _LIMIT_METRICS.items():
        limits = GaugeMetricFamily(f"{PREFIX}limit_{field}", text, labels=["limit"])
        yield _by_label(limits, {name: limit[field] for name, limit in status["limits"].items()})
    warnings = GaugeMetricFamily(f"{PREFIX}warning", "1 for each warning in the status", labels=["warning"])
    yield _by_label(warnings, dict.fromkeys(status["warnings"], 1))
    if jobs is not None:
        yield from _job_metrics(jobs)


def _by_label(family: "CounterMetricFamily | GaugeMetricFamily", values: Mapping[str, float]) -> Metric:
    for label, value in values.items():
        family.add_metric([label], value)
    return family


def _histogram(name: str, text: str, found: Mapping[str, Any], bounds: list[float]) -> Metric:
    """Return a histogram. Prometheus wants each bucket to include those below it."""
    family, total, buckets = HistogramMetricFamily(name, text), 0, []
    for bound, count in zip([*map(str, bounds), "+Inf"], found["counts"], strict=True):
        total += count
        buckets.append((bound, total))
    family.add_metric([], buckets, sum_value=found["sum"])
    return family


_METHOD_METRICS = {
    "calls": "Calls of the method that this node has run",
    "failures": "Calls of the method that have raised an exception",
    "seconds": "Time for which the method has run on this node",
}


def _method_metrics(methods: Sequence[MethodCounts]) -> Iterator[Metric]:
    """Return the numbers of each method. Their order is fixed, so a method never moves to another series."""
    for field, text in _METHOD_METRICS.items():
        family = CounterMetricFamily(f"{PREFIX}method_{field}_total", text, labels=["kind", "method"])
        for kind in ("command", "query"):
            values = Counter[str]()
            for method in methods:
                if method.kind == kind:
                    values[method.name if len(values) < MAX_METHODS else "(others)"] += getattr(method, field)
            for name, value in values.items():
                family.add_metric([kind, name], value)
        yield family


_PEER_METRICS = {
    "peer_connected": ("1 while the node can reach the member", "connected"),
    "peer_lag_entries": ("Log entries that the member lacks", "lag"),
    "peer_round_trip_seconds": ("Time of a message to the member and back", "round_trip_seconds"),
    "peer_unsent_bytes": ("Bytes that wait for the connection to the member", "unsent_bytes"),
}


def _peer_metrics(status: Status) -> Iterator[Metric]:
    """Return what the node knows about each other member."""
    others = {peer: member for peer, member in status["members"].items() if int(peer) != status["id"]}
    for name, (text, field) in _PEER_METRICS.items():
        family = GaugeMetricFamily(PREFIX + name, text, labels=["peer"])
        yield _by_label(
            family, {peer: member[field] for peer, member in others.items() if member.get(field) is not None}
        )


def _sick_members(status: Status) -> Metric:
    """Every node names them, because a sick one may not answer a scrape."""
    text = "1 for each sick member, which may be the node itself"
    family = GaugeMetricFamily(f"{PREFIX}member_sick", text, labels=["member", "waits_for"])
    for node_id, member in status["members"].items():
        if member["fitness"] == "sick":
            family.add_metric([node_id, member["waits_for"]], 1)
    return family


_QUEUE_METRICS: dict[str, tuple[str, Callable[[QueueInfo], float]]] = {
    "job_oldest_age_seconds": ("Time for which the oldest queued job has waited", lambda queue: queue.oldest_age),
    "job_workers": ("Workers that have a task of the queue", lambda queue: queue.workers),
    "job_tasks_without_worker": (
        "Tasks with waiting jobs and no worker that knows their parameters",
        lambda queue: len(queue.unknown_tasks),
    ),
    "job_queue_paused": ("1 if the queue is paused", lambda queue: int(queue.is_paused)),
    "jobs_succeeded_total": ("Jobs that have succeeded", lambda queue: queue.totals["succeeded"]),
    "jobs_failed_total": ("Jobs that have failed for good", lambda queue: queue.totals["failed"]),
    "job_failed_attempts_total": ("Attempts that raised or timed out", lambda queue: queue.totals["failed_attempts"]),
}

_SCHEDULE_METRICS: dict[str, tuple[str, Callable[[ScheduleInfo], float | None]]] = {
    "schedule_active": ("1 while a worker has the schedule", lambda schedule: schedule.next_run is not None),
    "schedule_next_run_timestamp_seconds": (
        "Date of the next tick, while it is active",
        lambda schedule: None if schedule.next_run is None else schedule.next_run.timestamp(),
    ),
    "schedule_skipped_total": ("Ticks that have made no job", lambda schedule: schedule.skipped),
}


def _job_metrics(jobs: JobReport) -> Iterator[Metric]:
    """Return the numbers of each queue and schedule."""

    def family(name: str, text: str, label: str, values: Mapping[str, float | None]) -> Metric:
        kind = CounterMetricFamily if name.endswith("_total") else GaugeMetricFamily
        known = {key: value for key, value in values.items() if value is not None}
        return _by_label(kind(PREFIX + name, text, labels=[label]), known)

    counts = GaugeMetricFamily(f"{PREFIX}jobs", "Jobs that the cluster keeps", labels=["queue", "state"])
    for queue in jobs.queues:
        for state, count in queue.counts.items():
            counts.add_metric([queue.name, state], count)
    yield counts
    for name, (text, of_queue) in _QUEUE_METRICS.items():
        yield family(name, text, "queue", {queue.name: of_queue(queue) for queue in jobs.queues})
    for name, (text, of_schedule) in _SCHEDULE_METRICS.items():
        yield family(name, text, "task", {schedule.task: of_schedule(schedule) for schedule in jobs.schedules})
    yield GaugeMetricFamily(f"{PREFIX}schedules_omitted", "Schedules without metrics", value=jobs.omitted_schedules)
    yield GaugeMetricFamily(f"{PREFIX}job_metrics_age_seconds", "Age of the numbers by queue and task", value=jobs.age)


# --- text ---------------------------------------------------------------------------------------------------------


class _StatusCollector(Collector):
    """Returns the metrics of one status."""

    def __init__(self, families: Iterator[Metric]) -> None:
        self._families = list(families)

    def collect(self) -> Iterator[Metric]:
        """Return the metrics."""
        return iter(self._families)


class MetricsWriter:
    """Writes the metrics of a node and of its process: memory, processor time, file descriptors, garbage collection."""

    def __init__(self) -> None:
        self._process = CollectorRegistry()
        ProcessCollector(registry=self._process)
        GCCollector(registry=self._process)

    def write(self, status: Status | None, jobs: JobReport | None, methods: Sequence[MethodCounts] = ()) -> bytes:
        """Return the text. Without a status, because the node does not run, it has only the metrics of the process."""
        text = generate_latest(self._process)
        if status is None:
            return text
        registry = CollectorRegistry()
        registry.register(_StatusCollector(metric_families(status, jobs, methods)))
        return generate_latest(registry) + text
