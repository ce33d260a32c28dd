"""Stands in for the kubelets of all hosts: starts, probes, restarts and stops the pods that have a host."""

import contextlib
import http.client
import signal
import ssl
import subprocess
import threading
import time
from pathlib import Path
from typing import Any

from tests.integration.kubernetes.container import Container, NotYetError, send_signal
from tests.integration.kubernetes.control_plane import POLL_SECONDS, ApiError, ControlPlane
from tests.integration.kubernetes.network import Network

RESTART_SECONDS = 1.0
"""Pause before a container is started again."""

_ANY_CERTIFICATE = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)  # a kubelet neither checks nor has one
_ANY_CERTIFICATE.check_hostname = False
_ANY_CERTIFICATE.verify_mode = ssl.CERT_NONE


class Probe:
    """One HTTP probe of a running container. One that the container lacks always passes."""

    def __init__(self, container: Any, kind: str, address: str) -> None:
        self._spec = container.get(kind)
        self._ports = {port["name"]: port["containerPort"] for port in container.get("ports", ())}
        self._address = address
        self._due = 0.0
        self._failures = 0
        self.passes = self._spec is None
        self.has_failed = False

    def maybe_run(self) -> None:
        """Send the request if it is due."""
        if self._spec is None or time.monotonic() < self._due:
            return
        self._due = time.monotonic() + self._spec["periodSeconds"]
        self._failures = 0 if self._request() else self._failures + 1
        self.has_failed = self._failures >= self._spec["failureThreshold"]
        self.passes = self._failures == 0 or (self.passes and not self.has_failed)

    def _request(self) -> bool:
        get, timeout = self._spec["httpGet"], self._spec["timeoutSeconds"]
        target = (self._address, self._ports[get["port"]])
        if get["scheme"] == "HTTPS":
            server: Any = http.client.HTTPSConnection(*target, timeout=timeout, context=_ANY_CERTIFICATE)
        else:
            server = http.client.HTTPConnection(*target, timeout=timeout)
        with contextlib.closing(server), contextlib.suppress(OSError, http.client.HTTPException):
            server.request("GET", get["path"])
            with server.getresponse() as response:
                return bool(200 <= response.status < 400)
        return False


class Pod:
    """One pod, from its placement to its deletion. `run` needs a thread of its own."""

    def __init__(self, plane: ControlPlane, network: Network, pod: Any, directory: Path) -> None:
        self._plane = plane
        self._network = network
        self._pod = pod
        self._directory = directory
        self._reported: object = None
        self.name: str = pod["metadata"]["name"]
        self.address = ""
        self.has_started = False
        self.is_ready = False
        self.is_deleted = threading.Event()
        self.is_killed = threading.Event()
        self.faults: list[str] = []
        """What an operator would see in the pod's events: crashes, failed probes, and stops that took too long."""
        directory.mkdir()
        (directory / "log").touch()

    @property
    def log(self) -> str:
        """The output of the container."""
        return (self._directory / "log").read_text(encoding="utf-8")

    def execute(self, *command: str) -> str:
        """Run a command with the container's environment and volumes; returns its output."""
        with self._container.start(subprocess.PIPE, list(command)) as process:
            output = process.communicate()[0].decode()
        assert process.returncode == 0, output
        return output

    def run(self) -> None:
        """Run the pod until it is deleted."""
        with self._network.attach() as (self.address, namespace):
            self._container = Container(self._plane, self._pod, self._directory, namespace)
            status = None
            while not self.is_deleted.is_set():
                with contextlib.suppress(NotYetError):
                    status = self._run_container()
                    if self._pod["spec"]["restartPolicy"] == "Never":
                        break
                self._report("Running")
                self.is_deleted.wait(RESTART_SECONDS)
        self._report("Succeeded" if status == 0 else "Failed")
        self.is_deleted.wait()
        self._request("DELETE", "", {"gracePeriodSeconds": 0, "preconditions": {"uid": self._pod["metadata"]["uid"]}})

    def _run_container(self) -> int:
        with (self._directory / "log").open("ab") as log:
            process = self._container.start(log)
        try:
            self._watch(process)
            self._stop(process)
        finally:
            send_signal(process, signal.SIGKILL)
            process.kill()
            process.wait()
            self.is_ready = False
        if process.returncode != 0 and not self.is_killed.is_set():
            self.faults.append(f"{self.name} has exited with {process.returncode}")
        return process.returncode

    def _watch(self, process: "subprocess.Popen[bytes]") -> None:
        kinds = ("startupProbe", "readinessProbe", "livenessProbe")
        startup, readiness, liveness = (Probe(self._container.spec, kind, self.address) for kind in kinds)
        while process.poll() is None and not self.is_deleted.wait(POLL_SECONDS):
            for probe in (readiness, liveness) if startup.passes else (startup,):
                probe.maybe_run()
            if startup.has_failed or liveness.has_failed:
                self.faults.append(f"{self.name} has failed a probe")
                return
            self.has_started = startup.passes
            self.is_ready = startup.passes and readiness.passes
            self._report("Running")

    def _stop(self, process: "subprocess.Popen[bytes]") -> None:
        if process.poll() is not None:
            return
        deadline = time.monotonic() + self._pod["spec"]["terminationGracePeriodSeconds"]
        if hook := self._container.spec.get("lifecycle"):
            self.is_killed.wait(hook["preStop"]["sleep"]["seconds"])
        if self.is_killed.is_set():
            return
        send_signal(process, signal.SIGTERM)
        while process.poll() is None and not self.is_killed.wait(POLL_SECONDS):
            if time.monotonic() > deadline:
                self.faults.append(f"{self.name} has outlasted its grace period")
                return

    def _report(self, phase: str) -> None:
        if self._reported != (phase, self.is_ready):
            self._reported = (phase, self.is_ready)
            now = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())
            ready = {"type": "Ready", "status": str(self.is_ready), "lastTransitionTime": now}
            status = {"phase": phase, "podIP": self.address, "conditions": [ready]}
            self._request("PATCH", "/status", {"metadata": {"uid": self._pod["metadata"]["uid"]}, "status": status})

    def _request(self, method: str, suffix: str, body: object) -> None:
        try:
            self._plane.request(method, f"pods/{self.name}{suffix}", body)
        except ApiError:
            found = self._plane.find(f"pods/{self.name}")
            if found is not None and found["metadata"]["uid"] == self._pod["metadata"]["uid"]:
                raise


class Kubelet:
    """Follows the pods and Services of the API server, on a thread."""

    def __init__(self, plane: ControlPlane, network: Network, directory: Path) -> None:
        self._plane = plane
        self._network = network
        self._directory = directory
        self._pods: dict[str, Pod] = {}
        self._is_closed = threading.Event()
        self._threads = [threading.Thread(target=self._follow, daemon=True)]
        self.most_unready = 0
        """The highest number of pods of StatefulSets that were not ready at once, since a test has reset it."""
        self._threads[0].start()

    @property
    def pods(self) -> list[Pod]:
        """All pods that there have been, oldest first."""
        return list(self._pods.values())

    def pod(self, prefix: str) -> Pod:
        """Return the newest pod whose name begins so."""
        return [pod for pod in self.pods if pod.name.startswith(prefix)][-1]

    def _follow(self) -> None:
        while not self._is_closed.wait(POLL_SECONDS):
            placed = {pod["metadata"]["uid"]: pod for pod in self._plane.items("pods") if "nodeName" in pod["spec"]}
            for uid, found in placed.items():
                if uid not in self._pods:
                    directory = self._directory / f"{len(self._pods)}-{found['metadata']['name']}"
                    self._pods[uid] = Pod(self._plane, self._network, found, directory)
                    self._threads.append(threading.Thread(target=self._pods[uid].run, daemon=True))
                    self._threads[-1].start()
            for uid, pod in self._pods.items():
                if uid not in placed or "deletionTimestamp" in placed[uid]["metadata"]:
                    pod.is_deleted.set()
            nodes = [self._pods[uid] for uid, found in placed.items() if "subdomain" in found["spec"]]
            unready = sum(pod.is_deleted.is_set() or not pod.is_ready for pod in nodes)
            self.most_unready = max(self.most_unready, unready)
            self._network.update(self._plane.items("services"), self._plane.items("endpointslices"))

    def close(self) -> None:
        """Kill all pods."""
        self._is_closed.set()
        self._threads[0].join()
        for pod in self.pods:
            pod.is_killed.set()
            pod.is_deleted.set()
        for thread in self._threads:
            thread.join()
