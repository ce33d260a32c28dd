"""A Kubernetes cluster on one host: the real control plane, and stand-ins for everything else."""

import compileall
import contextlib
import json
import os
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from tests.integration.kubernetes.container import SOURCE
from tests.integration.kubernetes.control_plane import CHART, ControlPlane, control_plane, wait_for
from tests.integration.kubernetes.kubelet import Kubelet, Pod
from tests.integration.kubernetes.network import Network, new_namespace
from tests.integration.software import require

HOSTS = 5
VOLUMES = 8

_STORAGE = {"storage": "10Gi"}


class Cluster:
    """What an operator does with the release `octopii`."""

    def __init__(self, plane: ControlPlane, kubelet: Kubelet) -> None:
        self.plane = plane
        self.kubelet = kubelet
        self.expected_faults: set[str] = set()

    def upgrade(self, values: dict[str, Any]) -> None:
        """Install or upgrade the release. It returns after the hooks, before the pods have changed."""
        self.plane.helm("upgrade", "--install", "--timeout=2m", "octopii", CHART, values=values)

    def wait_for_rollout(self) -> None:
        """Wait until exactly the wanted nodes exist, are up to date and are ready."""

        def is_done() -> bool:
            found = self.plane.request("GET", "statefulsets/octopii")
            counts = {found["status"].get(name) for name in ("replicas", "readyReplicas", "updatedReplicas")}
            is_current = found["status"].get("observedGeneration") == found["metadata"]["generation"]
            assert self.faults == []
            return is_current and counts == {found["spec"]["replicas"]}

        wait_for(is_done, "the rollout")

    @property
    def faults(self) -> list[str]:
        """All crashes, failed probes and overdue stops so far, apart from the expected ones."""
        return [fault for pod in self.kubelet.pods for fault in pod.faults if fault not in self.expected_faults]

    def node(self, ordinal: int) -> Pod:
        """Return the newest pod of a node."""
        return self.kubelet.pod(f"octopii-{ordinal}")

    def status(self) -> Any:
        """Return `octopii status` as the first node prints it."""
        return json.loads(self.node(0).execute("octopii", "status", "--json", "--timeout=30"))

    def create_claim(self, name: str) -> None:
        """Create a PersistentVolumeClaim."""
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": _STORAGE}}
        self.plane.create("persistentvolumeclaims", name, spec=spec)


def _require_namespaces() -> None:
    for program in ("bwrap", "ip", "helm", "etcd", "kube-apiserver", "kube-controller-manager", "kube-scheduler"):
        require(program)
    trial = (
        "ip link add name one type bridge && ip link add type veth && bwrap --bind / / --unshare-pid --proc /proc true"
    )
    if os.geteuid() != 0 or subprocess.run(["unshare", "--net", "sh", "-c", trial], check=False).returncode != 0:
        pytest.skip("pods need root on Linux, with the right to create namespaces, bridges and veth devices")


def _add_hosts_and_volumes(plane: ControlPlane, directory: Path) -> None:
    for name in (f"host-{number}" for number in range(HOSTS)):
        status = {"capacity": {"cpu": "4", "memory": "8Gi", "pods": "20"}}
        plane.create("nodes", name, {"kubernetes.io/hostname": name}, status=status)
    for name in (f"volume-{number}" for number in range(VOLUMES)):
        spec = {"accessModes": ["ReadWriteOnce"], "capacity": _STORAGE, "hostPath": {"path": str(directory / name)}}
        plane.create("persistentvolumes", name, spec=spec)


@contextlib.contextmanager
def running_cluster(directory: Path) -> Iterator[Cluster]:
    """Run a cluster until the end of the block, and then print the output of its pods. May skip the test."""
    _require_namespaces()
    compileall.compile_dir(SOURCE, quiet=1)  # pods cannot write bytecode
    with (
        new_namespace(),
        control_plane(directory, with_controllers=True) as plane,
        contextlib.closing(Network()) as network,
        contextlib.closing(Kubelet(plane, network, directory)) as kubelet,
    ):
        _add_hosts_and_volumes(plane, directory)
        try:
            yield Cluster(plane, kubelet)
        finally:
            for pod in kubelet.pods:
                print(f"--- {pod.name} at {pod.address}", *pod.log.splitlines()[-30:], sep="\n")
            for found in plane.items("pods"):
                if "nodeName" not in found["spec"]:
                    print(f"--- {found['metadata']['name']} has no host", found["status"], sep="\n")
