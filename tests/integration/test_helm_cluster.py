"""Helm and the real controllers of Kubernetes run the chart, with processes as pods, while a client writes."""

import json
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from octopii.cli.exit_codes import EXIT_USAGE
from tests.integration.kubernetes.cert_manager import Issuer
from tests.integration.kubernetes.cluster import Cluster, running_cluster
from tests.integration.kubernetes.container import MISSING_TAG
from tests.integration.kubernetes.control_plane import ApiError, wait_for
from tests.manual.documents import blocks

pytestmark = pytest.mark.integration

VALUES: dict[str, Any] = {
    "image": {"repository": "ledger"},
    "stateMachine": "ledger:Ledger",
    "preStopSeconds": 1,
    "readinessProbe": {"periodSeconds": 1},
    "backup": {"enabled": True, "claimName": "backups", "keep": 2},
}


@pytest.fixture
def cluster(tmp_path: Path) -> Iterator[Cluster]:
    """An empty cluster with a claim for backups. No pod may crash, fail a probe or have to be killed."""
    with running_cluster(tmp_path) as running:
        running.create_claim("backups")
        yield running
        assert running.faults == []


def start_writer(cluster: Cluster, secret: str | None) -> None:
    """Start an application that knows only the Service. It has the settings of a backup's pod, and its own secret."""
    pod = cluster.plane.request("GET", "cronjobs/octopii-backup")["spec"]["jobTemplate"]["spec"]["template"]["spec"]
    pod["containers"][0] |= {"command": ["python", "-c", "import ledger; ledger.write()"], "args": []}
    for volume in pod["volumes"]:
        if "secret" in volume:
            volume["secret"]["secretName"] = secret
    cluster.plane.create("pods", "writer", spec=pod)
    wait_for(lambda: any(pod.name == "writer" for pod in cluster.kubelet.pods), "the writer")


def acknowledged(cluster: Cluster) -> int:
    """Return the number of the writer's acknowledged writes."""
    return cluster.kubelet.pod("writer").log.count("acknowledged")


def wait_for_writes(cluster: Cluster, count: int = 3) -> None:
    """Wait until the cluster has acknowledged further writes."""
    wanted = acknowledged(cluster) + count
    wait_for(lambda: acknowledged(cluster) >= wanted or cluster.faults, "writes")


def assert_have_writes(cluster: Cluster, size: int, count: int) -> None:
    """Check that all nodes have the first writes, and none twice."""
    assert count > 0
    addresses = {node.name: f"{node.address}:5001" for node in map(cluster.node, range(size))}
    cluster.node(0).execute("python", "-c", f"import ledger; ledger.check({count}, {addresses})")


def settle(cluster: Cluster, size: int) -> dict[int, int]:
    """Wait until exactly the first pods are the members, all vote, and writes go on. Returns the id of each ordinal."""
    cluster.wait_for_rollout()
    wait_for_writes(cluster)
    members = json.loads(cluster.node(0).execute("octopii", "member", "list", "--json", "--timeout=60"))
    ids = {int(re.split(r"[-.]", member["address"])[1]): member["id"] for member in members}
    assert (sorted(ids), [member["role"] for member in members]) == (list(range(size)), ["voter"] * size)
    return ids


def assert_runs(cluster: Cluster, program: str) -> None:
    """Wait for the rollout, and check that three nodes answer with a program."""
    settle(cluster, 3)

    def deploys() -> list[tuple[str, str]]:
        return [(node["deploy"]["program"], node["deploy"]["state"]) for node in cluster.status()["nodes"]]

    wait_for(lambda: deploys() == [(program, "active")] * 3, f"the program {program}")


def back_up(cluster: Cluster) -> list[str]:
    """Do what `kubectl create job --from=cronjob/octopii-backup` does; returns the files on the volume."""
    template = cluster.plane.request("GET", "cronjobs/octopii-backup")["spec"]["jobTemplate"]
    cluster.plane.create("jobs", "backup", spec=template["spec"])
    wait_for(lambda: cluster.plane.request("GET", "jobs/backup")["status"].get("succeeded") or cluster.faults, "backup")
    return sorted(cluster.kubelet.pod("writer").execute("ls", "/backup").split())


def update_with_a_slow_node(cluster: Cluster, values: dict[str, Any]) -> None:
    """Replace all pods. While one restores its snapshot, neither the update nor a drain takes a second one."""
    old = [cluster.node(ordinal) for ordinal in range(3)]
    cluster.kubelet.most_unready = 0
    cluster.upgrade(values)
    wait_for(lambda: "restoring" in cluster.node(2).log or cluster.faults, "the restore")
    wait_for_writes(cluster, 20)
    assert (cluster.node(2).has_started, cluster.node(2).is_ready) == (False, False)
    with pytest.raises(ApiError, match="disruption budget"):
        cluster.plane.create("pods/octopii-0/eviction", "octopii-0", apiVersion="policy/v1", kind="Eviction")
    assert [pod.is_deleted.is_set() for pod in old] == [False, False, True]
    cluster.node(2).execute("touch", "restored")
    cluster.wait_for_rollout()
    assert cluster.kubelet.most_unready == 1
    assert all("received SIGTERM" in pod.log for pod in old)


def lose_volume(cluster: Cluster, ordinal: int) -> None:
    """Kill a node, delete its claim and its pod, and wait for the new pod as the manual says."""
    lost = cluster.node(ordinal)
    path = f"pods/{lost.name}"
    uid = cluster.plane.find(path)["metadata"]["uid"]
    cluster.plane.request("DELETE", f"persistentvolumeclaims/data-{lost.name}")
    lost.is_killed.set()
    cluster.plane.request("DELETE", path)
    wait_for(lambda: (cluster.plane.find(path) or {}).get("metadata", {}).get("uid") != uid, "the end of the pod")
    (wait,) = [block for block in blocks("docs/kubernetes.md", "sh") if "kubectl wait" in block]
    cluster.plane.run_script(wait.replace("octopii-1", lost.name))
    assert cluster.node(ordinal) is not lost
    assert cluster.node(ordinal).is_ready


def recreate_stateful_set(cluster: Cluster, values: dict[str, Any]) -> None:
    """Do what the manual says for a release without a ready pod."""
    (block,) = [block for block in blocks("docs/kubernetes.md", "sh") if "kubectl delete statefulset" in block]
    delete, upgrade = block.splitlines()
    assert upgrade == "helm upgrade octopii deploy/helm -f values.yaml"
    cluster.plane.run_script(delete)
    cluster.upgrade(values)


def upgrade_without_ready_pods(cluster: Cluster, values: dict[str, Any]) -> None:
    """Upgrade a release whose pods cannot start. Only the last pod gets the values."""
    wait_for(lambda: cluster.plane.request("GET", "statefulsets/octopii")["status"]["replicas"] == 3, "the pods")
    old = cluster.kubelet.pods
    cluster.upgrade(values)

    def started() -> list[str]:
        return [pod.name for pod in cluster.kubelet.pods if pod.has_started and pod not in old]

    wait_for(lambda: "octopii-2" in started(), "the last pod")
    status = cluster.plane.request("GET", "statefulsets/octopii")["status"]
    assert (status["updatedReplicas"], status.get("readyReplicas", 0)) == (1, 0)


def test_no_write_is_lost_in_the_life_of_a_release(cluster: Cluster) -> None:
    """With certificates as cert-manager writes them, no call fails or is lost, and each step is one Helm command."""
    tls = {"issuerRef": {"name": "company-ca"}, "clients": {"shop.example.com": "write"}}
    values = VALUES | {"tls": tls, "workers": {"enabled": True, "modules": ["ledger"], "replicaCount": 1}}
    cluster.upgrade(values)
    issuer = Issuer()
    shop = {"secretName": "shop-tls", "dnsNames": ["shop.example.com"], "usages": ["client auth"]}
    for spec in (shop, *(certificate["spec"] for certificate in cluster.plane.items("certificates"))):
        issuer.issue(cluster.plane, spec)
    start_writer(cluster, "shop-tls")
    first = settle(cluster, 3)
    wait_for(lambda: "hello from a task" in cluster.kubelet.pod("octopii-worker").log, "a task")

    slow = values | {"program": "second", "extraEnv": [{"name": "LEDGER_SLOW_HOST", "value": "octopii-2"}]}
    update_with_a_slow_node(cluster, slow)
    assert settle(cluster, 3) == first
    assert_runs(cluster, "second")

    lose_volume(cluster, 0)
    replaced = settle(cluster, 3)
    assert replaced[0] not in first.values()

    kept = [cluster.node(ordinal) for ordinal in range(3)]
    for size in (5, 3, 5):
        cluster.upgrade(slow | {"replicaCount": size})
        assert settle(cluster, size).items() >= replaced.items()
    assert [cluster.node(ordinal) for ordinal in range(3)] == kept
    hosts = [pod["spec"]["nodeName"] for pod in cluster.plane.items("pods") if "subdomain" in pod["spec"]]
    assert len(set(hosts)) == 5

    assert len(back_up(cluster)) == 2
    assert_have_writes(cluster, 5, acknowledged(cluster))
    assert [node["warnings"] for node in cluster.status()["nodes"] if node["warnings"]] == []


def test_a_rollback_ends_a_rollout_that_has_stopped(cluster: Cluster) -> None:
    """A program that cannot load the state stops at the first pod, and a failed switch at the second. No call fails."""
    values = VALUES | {"tls": {"enabled": False}, "program": "first"}

    cluster.upgrade(values)
    start_writer(cluster, None)
    assert_runs(cluster, "first")
    oldest = cluster.node(0)
    cluster.expected_faults.add(f"octopii-2 has exited with {EXIT_USAGE}")
    for bug, stuck, text in (("fails", 2, "a bug in the migration"), ("differs", 1, "values in 'restored_by'")):
        cluster.upgrade(values | {"program": bug, "extraEnv": [{"name": "LEDGER_BUG", "value": bug}]})
        wait_for(lambda text=text: any(text in pod.log for pod in cluster.kubelet.pods) or cluster.faults, text)
        wait_for_writes(cluster, 30)
        assert [cluster.node(ordinal).is_ready for ordinal in range(3)] == [ordinal != stuck for ordinal in range(3)]
        cluster.plane.helm("rollback", "--timeout=2m", "octopii", values={})
        assert_runs(cluster, "first")
    assert cluster.node(0) is oldest
    assert_have_writes(cluster, 3, acknowledged(cluster))


def test_a_release_without_a_ready_pod_is_repaired(cluster: Cluster) -> None:
    """The new release has a wrong image tag. Later, when it has data, its pods fit on no host."""
    values = VALUES | {"tls": {"enabled": False}}
    cluster.upgrade(values | {"image": {"repository": "ledger", "tag": MISSING_TAG}})
    upgrade_without_ready_pods(cluster, values)
    recreate_stateful_set(cluster, values)
    start_writer(cluster, None)
    settle(cluster, 3)
    count = acknowledged(cluster)
    cluster.plane.run_script("kubectl delete pod writer")

    recreate_stateful_set(cluster, values | {"resources": {"requests": {"cpu": "100"}}})
    upgrade_without_ready_pods(cluster, values)
    recreate_stateful_set(cluster, values)
    cluster.wait_for_rollout()
    assert_have_writes(cluster, 3, count)


def test_a_backup_becomes_a_new_release(cluster: Cluster) -> None:
    """Without TLS: one node is backed up, restored, grown to three, and rolled back to one."""
    values = VALUES | {"tls": {"enabled": False}, "replicaCount": 1}
    cluster.upgrade(values)
    start_writer(cluster, None)
    wait_for_writes(cluster)
    old = [f"octopii-2020010{day}T030000Z.snapshot" for day in (1, 2)]
    foreign = "octopii-test-20200101T030000Z.snapshot"
    for name in (*old, foreign):
        cluster.kubelet.pod("writer").execute("octopii", "snapshot", "save", f"/backup/{name}")
    count = acknowledged(cluster)
    *before, saved, after = back_up(cluster)
    assert (before, after) == (["lost+found", old[1]], foreign)

    cluster.plane.request("DELETE", "pods/writer")
    cluster.plane.helm("uninstall", "octopii", values={})
    cluster.plane.request("DELETE", "persistentvolumeclaims/data-octopii-0")
    wait_for(lambda: cluster.plane.find("persistentvolumeclaims/data-octopii-0") is None, "the end of the release")
    cluster.upgrade(values | {"restore": {"claimName": "backups", "file": saved}})
    cluster.wait_for_rollout()
    cluster.upgrade(values | {"replicaCount": 3})
    cluster.wait_for_rollout()
    assert_have_writes(cluster, 3, count)

    cluster.plane.helm("rollback", "--timeout=2m", "octopii", values={})
    cluster.wait_for_rollout()
    assert_have_writes(cluster, 1, count)
