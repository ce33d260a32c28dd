"""Stands in for a container engine: runs the container of a pod as a process, with bubblewrap.

The process has PID 1, the pod's host name, address, user and volumes, and no capabilities. In place of an image,
it sees the host's /usr, this virtual environment and the directory `image`.
"""

import base64
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import IO, Any

import octopii
from tests.integration.kubernetes.control_plane import ControlPlane
from tests.integration.kubernetes.network import RESOLV_CONF
from tests.integration.software import require

IMAGE = Path(__file__).resolve().parent / "image"
SOURCE = Path(octopii.__file__).resolve().parent.parent
MISSING_TAG = "missing"
"""The registry has an image for every other tag."""
WORKING_DIRECTORY = "/var/lib/octopii"
_SYSTEM = ("/usr", "/bin", "/sbin", "/lib", "/lib64", "/etc/ld.so.cache", "/etc/alternatives")


class NotYetError(Exception):
    """The pod needs an object or an image that does not exist. A kubelet waits for it."""


class Container:
    """The only container of a pod."""

    def __init__(self, plane: ControlPlane, pod: Any, directory: Path, network_namespace: str) -> None:
        self._plane = plane
        self._pod = pod["spec"]
        self._hostname = pod["spec"].get("hostname", pod["metadata"]["name"])
        self._directory = directory
        self._network_namespace = network_namespace
        self._volumes: dict[str, Path] = {}
        (self.spec,) = pod["spec"]["containers"]
        self._security = pod["spec"]["securityContext"] | self.spec["securityContext"]
        (directory / "resolv.conf").write_text(RESOLV_CONF, encoding="utf-8")
        (directory / "hosts").write_text("127.0.0.1 localhost\n", encoding="utf-8")

    def _read(self, path: str, reference: Any) -> dict[str, str]:
        found = self._plane.find(path)
        if found is None and not reference.get("optional"):
            raise NotYetError(path)
        return dict(found["data"]) if found else {}

    def _mount(self, volume: Any) -> Path:
        if claim := volume.get("persistentVolumeClaim"):
            name = self._plane.request("GET", f"persistentvolumeclaims/{claim['claimName']}")["spec"]["volumeName"]
            path = Path(self._plane.request("GET", f"persistentvolumes/{name}")["spec"]["hostPath"]["path"])
            (path / "lost+found").mkdir(mode=0o700, parents=True, exist_ok=True)
        else:
            path = self._directory / volume["name"]
            path.mkdir(exist_ok=True)
        group = self._security.get("fsGroup", 0)
        os.chown(path, 0, group)
        path.chmod(0o2775)
        if source := volume.get("secret"):
            encoded = self._read(f"secrets/{source['secretName']}", source)
            files = {key: base64.b64decode(value) for key, value in encoded.items()}
        elif source := volume.get("configMap"):
            files = {key: text.encode() for key, text in self._read(f"configmaps/{source['name']}", source).items()}
        else:
            return path
        for item in source["items"] if files else ():
            (path / item["path"]).write_bytes(files[item["key"]])
            (path / item["path"]).chmod(source["defaultMode"] | (0o440 if group else 0))
        return path

    def _environment(self) -> dict[str, str]:
        assert self._pod["enableServiceLinks"] is False, "this stand-in sets no variables for Services"
        found = {"PATH": f"{sys.prefix}/bin:/usr/bin:/bin", "PYTHONPATH": f"{SOURCE}:{IMAGE}"}
        found |= {"HOME": WORKING_DIRECTORY, "HOSTNAME": self._hostname}
        for variable in self.spec.get("env", ()):
            if "valueFrom" not in variable:
                found[variable["name"]] = variable.get("value", "")
                continue
            source = variable["valueFrom"]["configMapKeyRef"]
            if data := self._read(f"configmaps/{source['name']}", source):
                found[variable["name"]] = data[source["key"]]
        return found

    def _sandbox(self) -> list[str]:
        words = [require("bwrap"), "--die-with-parent", "--unshare-pid", "--as-pid-1", "--unshare-uts"]
        words += ["--hostname", self._hostname, "--proc", "/proc", "--dev", "/dev"]
        shared = {path: path for path in (*_SYSTEM, sys.base_prefix, sys.prefix, str(SOURCE), str(IMAGE))}
        shared |= {f"/etc/{name}": str(self._directory / name) for name in ("resolv.conf", "hosts")}
        binds = [("--ro-bind-try", source, target) for target, source in shared.items()]
        for mount in self.spec.get("volumeMounts", ()):
            option = "--ro-bind" if mount.get("readOnly") else "--bind"
            binds.append((option, str(self._volumes[mount["name"]]), mount["mountPath"]))
        words += ["--dir", WORKING_DIRECTORY]
        for option, source, target in sorted(binds, key=lambda bind: bind[2]):  # parents first
            words += ["--dir", str(Path(target).parent), option, source, target]
        if self._security.get("readOnlyRootFilesystem"):
            words += ["--remount-ro", "/"]
        user, group = self._security["runAsUser"], self._security["runAsGroup"]
        words += ["--chdir", WORKING_DIRECTORY, "setpriv", f"--reuid={user}", f"--regid={group}"]
        return [*words, f"--groups={self._security.get('fsGroup', group)}", "--bounding-set=-all", "--pdeathsig=KILL"]

    def start(self, output: IO[bytes] | int, command: list[str] | None = None) -> "subprocess.Popen[bytes]":
        """Run the container's command, or another one as `kubectl exec` does. Raises `NotYetError`."""
        if self.spec["image"].endswith(f":{MISSING_TAG}"):
            raise NotYetError(self.spec["image"])
        self._volumes = self._volumes or {volume["name"]: self._mount(volume) for volume in self._pod["volumes"]}
        environment = self._environment()
        if command is None:
            command = [
                re.sub(
                    r"\$\$|\$\((\w+)\)", lambda match: environment.get(match[1], match[0]) if match[1] else "$", word
                )
                for word in (*self.spec["command"], *self.spec.get("args", ()))
            ]
        enter = [str(shutil.which("nsenter")), f"--net={self._network_namespace}"]
        return subprocess.Popen(
            [*enter, *self._sandbox(), *command],
            env=environment,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=subprocess.STDOUT,
        )


def send_signal(process: "subprocess.Popen[bytes]", number: signal.Signals) -> None:
    """Send a signal to PID 1 of a container, which is the child of bubblewrap."""
    if process.poll() is None:
        with contextlib.suppress(FileNotFoundError, ProcessLookupError):
            for child in Path(f"/proc/{process.pid}/task/{process.pid}/children").read_text(encoding="ascii").split():
                os.kill(int(child), number)
