"""A real control plane of Kubernetes on loopback, and Helm as its client."""

import contextlib
import http.client
import json
import os
import secrets
import ssl
import subprocess
import threading
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.integration.software import require
from tests.node.cluster import free_addresses
from tests.support.waiting import wait_until

CHART = Path(__file__).resolve().parents[3] / "deploy/helm"

WAIT_SECONDS = 120.0
"""Time after which something that should happen counts as not happening."""

POLL_SECONDS = 0.2

SERVICE_RANGE = "10.96.0.0/24"

CONTROLLERS = (
    "statefulset,deployment,replicaset,job,endpointslice,disruption,garbagecollector,persistentvolume-binder,"
    "pvc-protection"
)
"""Those that act on the chart's objects. The others would only cost time, or evict pods for lack of real kubelets."""

_GROUPS = {
    "cronjobs": "apis/batch/v1",
    "customresourcedefinitions": "apis/apiextensions.k8s.io/v1",
    "certificates": "apis/cert-manager.io/v1",
    "deployments": "apis/apps/v1",
    "endpointslices": "apis/discovery.k8s.io/v1",
    "jobs": "apis/batch/v1",
    "poddisruptionbudgets": "apis/policy/v1",
    "statefulsets": "apis/apps/v1",
}
_WITHOUT_NAMESPACE = ("customresourcedefinitions", "namespaces", "nodes", "persistentvolumes")

NAMESPACE = "shop"
"""Where the chart is installed. It enforces the Pod Security Standard `restricted`."""


wait_for = partial(wait_until, seconds=WAIT_SECONDS, pause=POLL_SECONDS)
"""`wait_until` at the pace of Kubernetes."""


def run_helm(directory: Path, *arguments: object, values: dict[str, Any]) -> "subprocess.CompletedProcess[str]":
    """Run Helm with the settings in a directory, so that it never reaches a contributor's own cluster."""
    environment = {"HOME": str(directory), "KUBECONFIG": str(directory / "kubeconfig"), "PATH": os.defpath}
    command = [require("helm"), *map(str, arguments), f"--namespace={NAMESPACE}", *(["--values=-"] if values else [])]
    return subprocess.run(
        command, input=json.dumps(values), env=environment, capture_output=True, text=True, check=False
    )


class ApiError(Exception):
    """The API server has refused a request."""

    def __init__(self, status: int, text: str) -> None:
        super().__init__(f"{status}: {text}")
        self.status = status


class ControlPlane:
    """The client of a running API server. Paths are those of kubectl, such as `pods/octopii-0/status`."""

    def __init__(self, directory: Path, address: str, token: str) -> None:
        self.directory = directory
        self._token = token
        tls = ssl.create_default_context(cafile=directory / "apiserver.crt")
        self._server = http.client.HTTPSConnection(address, context=tls, timeout=WAIT_SECONDS)
        self._lock = threading.Lock()

    def close(self) -> None:
        """Close the connection."""
        self._server.close()

    def request(self, method: str, path: str, body: object = None) -> Any:
        """Send a request; raises `ApiError`."""
        resource = path.split("/")[0].split("?")[0]
        if resource:
            scope = "" if resource in _WITHOUT_NAMESPACE else f"namespaces/{NAMESPACE}/"
            path = f"/{_GROUPS.get(resource, 'api/v1')}/{scope}{path}"
        content_type = "application/strategic-merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {self._token}", "Content-Type": content_type}
        with self._lock:
            self._server.request(method, path, None if body is None else json.dumps(body), headers)
            response = self._server.getresponse()
            text = response.read().decode()
        if response.status >= 300:
            raise ApiError(response.status, text)
        return json.loads(text) if text.startswith("{") else text

    def find(self, path: str) -> Any:
        """Return an object, or None if it does not exist."""
        try:
            return self.request("GET", path)
        except ApiError as error:
            if error.status == 404:
                return None
            raise

    def items(self, resource: str) -> list[Any]:
        """Return all objects of a kind."""
        return list(self.request("GET", resource)["items"])

    def create(self, resource: str, name: str, labels: dict[str, str] | None = None, **fields: object) -> Any:
        """Create an object."""
        return self.request("POST", resource, {"metadata": {"name": name, "labels": labels}, **fields})

    def run_script(self, script: str) -> None:
        """Run shell commands whose `kubectl` knows only this cluster."""
        path = f"{Path(require('kubectl')).parent}:{os.defpath}"
        environment = {"HOME": str(self.directory), "KUBECONFIG": str(self.directory / "kubeconfig"), "PATH": path}
        subprocess.run(["sh", "-ec", script], env=environment, check=True, timeout=WAIT_SECONDS)

    def helm(self, *arguments: object, values: dict[str, Any]) -> str:
        """Run Helm, which has to succeed without a warning; returns its output."""
        ran = run_helm(self.directory, *arguments, values=values)
        assert (ran.returncode, ran.stderr) == (0, "")
        return ran.stdout


@contextlib.contextmanager
def _running(directory: Path, program: str, *options: str) -> "Iterator[subprocess.Popen[bytes]]":
    with (directory / f"{program}.log").open("wb") as log:
        process = subprocess.Popen([require(program), *options], stdout=log, stderr=log, env={})
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def _write_credentials(directory: Path, address: str, token: str) -> None:
    key = ec.generate_private_key(ec.SECP256R1()).private_bytes(
        serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
    )
    server = {"server": f"https://{address}", "certificate-authority": str(directory / "apiserver.crt")}
    kubeconfig = {
        "clusters": [{"name": "test", "cluster": server}],
        "users": [{"name": "test", "user": {"token": token}}],
        "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test", "namespace": NAMESPACE}}],
        "current-context": "test",
    }
    files = {"accounts.key": key.decode(), "tokens.csv": f"{token},test,1\n", "kubeconfig": json.dumps(kubeconfig)}
    for name, text in files.items():
        (directory / name).touch(mode=0o600)
        (directory / name).write_text(text, encoding="utf-8")


def _prepare(plane: ControlPlane) -> None:
    """Create the namespace, and cert-manager's resource without its schema."""
    policy = {f"pod-security.kubernetes.io/{mode}": "restricted" for mode in ("enforce", "warn")}
    plane.create("namespaces", NAMESPACE, policy)
    plane.create("serviceaccounts", "default")
    schema = {"openAPIV3Schema": {"type": "object", "x-kubernetes-preserve-unknown-fields": True}}
    definition = {
        "group": "cert-manager.io",
        "scope": "Namespaced",
        "names": {"kind": "Certificate", "plural": "certificates"},
        "versions": [{"name": "v1", "served": True, "storage": True, "schema": schema}],
    }
    plane.create("customresourcedefinitions", "certificates.cert-manager.io", spec=definition)
    wait_for(lambda: plane.find("certificates"), "the resource Certificate")


@contextlib.contextmanager
def control_plane(directory: Path, *, with_controllers: bool) -> Iterator[ControlPlane]:
    """Run etcd and the API server until the end of the block, and perhaps the controllers and the scheduler."""
    etcd, peers, address = free_addresses(3)
    token = secrets.token_hex()
    _write_credentials(directory, address, token)
    with contextlib.ExitStack() as stack:
        stack.enter_context(
            _running(
                directory,
                "etcd",
                f"--data-dir={directory}/etcd",
                f"--listen-client-urls=http://{etcd}",
                f"--advertise-client-urls=http://{etcd}",
                f"--listen-peer-urls=http://{peers}",
                "--unsafe-no-fsync",
            )
        )
        server = stack.enter_context(
            _running(
                directory,
                "kube-apiserver",
                f"--etcd-servers=http://{etcd}",
                "--bind-address=127.0.0.1",
                "--advertise-address=127.0.0.1",
                "--endpoint-reconciler-type=none",
                f"--secure-port={address.rpartition(':')[2]}",
                f"--cert-dir={directory}",
                f"--token-auth-file={directory}/tokens.csv",
                f"--service-account-key-file={directory}/accounts.key",
                f"--service-account-signing-key-file={directory}/accounts.key",
                "--service-account-issuer=test",
                f"--service-cluster-ip-range={SERVICE_RANGE}",
                "--disable-admission-plugins=TaintNodesByCondition",
            )
        )

        def is_ready() -> bool:
            assert server.poll() is None, (directory / "kube-apiserver.log").read_text(encoding="utf-8")
            try:
                with contextlib.closing(ControlPlane(directory, address, token)) as trial:
                    trial.request("GET", "/readyz")
            except (OSError, ApiError):
                return False
            return True

        wait_for(is_ready, "the API server")
        plane = stack.enter_context(contextlib.closing(ControlPlane(directory, address, token)))
        if with_controllers:
            common = (f"--kubeconfig={directory}/kubeconfig", "--leader-elect=false", "--secure-port=0")
            retry = "--pod-max-in-unschedulable-pods-duration=5s"  # else a pod that it has put aside may wait 5 minutes
            stack.enter_context(_running(directory, "kube-scheduler", *common, retry))
            options = (f"--controllers={CONTROLLERS}", "--pvclaimbinder-sync-period=1s")  # else a claim may wait 15 s
            stack.enter_context(_running(directory, "kube-controller-manager", *common, *options))
        _prepare(plane)
        yield plane
