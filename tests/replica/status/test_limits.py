"""Each limit that an application can slowly reach has its numbers in the status, and a warning at 80 %."""

import re
from pathlib import Path

import pytest

from octopii import Overloaded
from octopii.http.metrics import metric_families
from octopii.http.problems import problem_from_error
from octopii.jobs.messages import AddWorker, DeclaredTask, Enqueue
from octopii.replica.core.usage import MemoryUsage
from octopii.replica.status import limits
from octopii.replica.status.limits import LIMITS, Limits
from octopii.store import store
from octopii.store.messages import FIRST_CLIENT_LEASE, EndLeases, KeyChange, NewLease, Write
from octopii.wire.conditions import KEYS_FULL, error_from_condition
from octopii.wire.entries import ApplyFailedResult
from tests.replica.calls.idempotent_calls import begin, outcome
from tests.replica.calls.shortages import error_of, new_cluster, warnings

PAGE = (Path(__file__).parents[3] / "docs" / "reference.md").read_text(encoding="utf-8")


def used(node, *names):
    """Return what the status says is in use of these limits."""
    return [node.replica.status.report()["limits"][name]["used"] for name in names]


def test_every_limit_has_a_row_a_metric_and_a_warning(monkeypatch: pytest.MonkeyPatch):
    """The warning comes above 80 %, with the numbers."""
    node = new_cluster(members=1).wait_for_leader()
    rows = re.findall(r"^\| (`[^|]+)\|", PAGE.split("## Names of limits")[1].split("\n## ")[0], re.MULTILINE)
    assert (
        set(re.findall(r"\w+", " ".join(rows))) == LIMITS.keys() == node.replica.status.warnings.limits.measure().keys()
    )
    for name, limit in LIMITS.items():
        monkeypatch.setattr(Limits, "measure", lambda _, name=name: {name: (80, 100)})
        assert warnings(node) == {}
        monkeypatch.setattr(Limits, "measure", lambda _, name=name: {name: (81, 100)})
        assert " is nearly full: 81 of 100 " in warnings(node)[limit.warning or f"limit-{name}"]
        status = node.replica.status.report() | {"connections": {"refused": 0}}
        samples = [one for family in metric_families(status, None) for one in family.samples]
        found = {one.name: one.value for one in samples if one.labels.get("limit") == name}
        assert found == {"octopii_limit_used": 81, "octopii_limit_max": 100}


def test_the_numbers_follow_the_state_also_through_a_restart(monkeypatch: pytest.MonkeyPatch):
    """Of the leases, the largest one counts."""
    monkeypatch.setattr(store, "LARGE_LEASE_KEYS", 2)
    cluster, lease = new_cluster(members=1), FIRST_CLIENT_LEASE
    node = cluster.wait_for_leader()
    for command in (
        Write([KeyChange(key, b"", lease) for key in "abcde"], leases=[NewLease(lease, 60.0)]),
        AddWorker(lease + 1, 60.0, "worker", [DeclaredTask(name, "queue", "every 1h") for name in "abc"]),
        Enqueue("d", "queue", b"\x80"),
    ):
        assert error_of(cluster, command) is None
    outcome(cluster, begin(cluster, "key", b"SET a 1"))
    names = "keys", "leases", "lease_keys", "jobs", "tasks", "schedules", "workers", "idempotency_keys", "sessions"
    assert used(node, *names) == [5, 2, 5, 1, 4, 3, 1, 1, 4]
    node.stop()
    node.start()
    cluster.world.run(1.5)
    assert used(node, *names) == [5, 2, 5, 1, 4, 3, 1, 1, 4]
    assert error_of(cluster, EndLeases([lease])) is None
    assert used(node, "keys", "lease_keys") == [0, 0]


def test_the_warning_about_memory_names_the_lower_limit():
    """Below `max_memory`, the system would end the node before it refuses anything."""
    node = new_cluster(members=1).wait_for_leader()
    node.replica.calls.shortage.on_memory(MemoryUsage(95 << 20, 90 << 20, 100 << 20, "its cgroup"))
    assert re.search("its cgroup has room for no more.* lower max_memory", warnings(node)["limit-memory"])
    memory = node.replica.status.report()["memory"]
    assert memory == {"resident": 95 << 20, "used": 90 << 20, "system_limit": 100 << 20, "max_memory": 128 << 20}


def test_idempotency_keys_say_when_there_is_room_again():
    """`Retry-After` is the time until the first one expires. The warning ends then, although nobody writes."""
    cluster = new_cluster(members=1, max_idempotency_keys=5, idempotency_ttl=20.0)
    node = cluster.wait_for_leader()
    for key in "abcde":
        assert "limit-idempotency_keys" not in warnings(node)
        assert outcome(cluster, begin(cluster, key, b"SET a 1")) == b"OK"
    cluster.world.run(8.5)
    error = outcome(cluster, begin(cluster, "f", b"SET a 1"))
    assert (type(error), error.retry_after) == (Overloaded, 12)
    assert dict(problem_from_error(error).response().headers)["retry-after"] == "12"
    cluster.world.run(10.5)
    assert "5 of 5 keys" in warnings(node)["limit-idempotency_keys"]
    cluster.world.run(1.5)
    assert warnings(node) == {}
    assert outcome(cluster, begin(cluster, "f", b"SET a 1")) == b"OK"


def test_an_unknown_wait_for_an_idempotency_key_is_not_guessed():
    """A refusal that a session of release 1.1 has stored does not say when a key expires."""
    error = error_from_condition(ApplyFailedResult(KEYS_FULL, "5"))
    assert "(max_idempotency_keys = 5)" in str(error)
    assert "retry-after" not in dict(problem_from_error(error).response().headers)


def test_expired_sessions_cause_no_lasting_warning():
    """The state machine wants no compaction, which is what deletes them."""
    cluster = new_cluster(members=1, max_sessions=5, session_ttl=5.0)
    node = cluster.wait_for_leader()
    for _ in range(5):
        assert error_of(cluster, b"SET a 1") is None
    assert warnings(node).keys() == {"limit-sessions"}
    cluster.world.run(11.0)
    assert warnings(node) == {}


def test_the_alert_has_the_threshold_of_the_warnings():
    """They are written in two places."""
    alerts = (Path(__file__).parents[3] / "deploy" / "alerts.yml").read_text(encoding="utf-8")
    assert f"octopii_limit_used / octopii_limit_max > {limits.NEARLY_FULL_PART}\n" in alerts
