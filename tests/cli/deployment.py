"""Runs the recipes of the operator's pages on a deployment of real processes."""

import json
import os
import re
import shlex
import shutil
import socket
import subprocess
import tempfile
import textwrap
import time
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from octopii.cli.common import DEFAULT_MACHINE
from tests.cli.processes import invoke
from tests.integration.software import require
from tests.manual.documents import ROOT
from tests.node.cluster import free_addresses
from tests.support.linux import require_linux
from tests.support.processes import OCTOPII, TIMEOUT_SECONDS, Server, close_all
from tests.support.readiness import wait_until_ready, why_not_ready


def blocks(page: str, section: str, language: str) -> list[str]:
    """Return the code blocks of a section or subsection, or with an empty name those before the first section."""
    whole = (ROOT / f"docs/{page}.md").read_text(encoding="utf-8")
    sections = re.split(r"\n###? " if f"\n### {section}\n" in whole else r"\n## ", whole)
    (text,) = [each for each in sections if each.startswith(f"{section}\n")] if section else sections[:1]
    return list(map(textwrap.dedent, re.findall(rf"^ *```{language}\n(.*?)^ *```$", text, re.DOTALL | re.MULTILINE)))


def settings_of(kind: str) -> str:
    """Return the settings file of host 1, which has a member list unless the kind is "fixed ids"."""
    if kind == "fixed ids":
        (text,) = blocks("other-ways", "Nodes with fixed ids", "toml")
    else:
        (text,) = blocks("operations", "Deploy three nodes", "toml")
    return text


def on_loopback(text: str) -> str:
    """Give each host of the pages its own loopback address, so that it needs its own certificate."""
    return text.replace("10.0.0.", "127.0.0.")


def without_systemd(recipe: str) -> str:
    """Let a start return at once, as it does with other supervisors."""
    return recipe.replace("systemctl start octopii", "systemctl start --no-block octopii")


def block_with(words: str) -> str:
    """Return the only block of commands that contains these words, for a deployment."""
    (block,) = [block for block in blocks("operations", "Deploy three nodes", "sh") if words in block]
    return block


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What the page's commands for certificates create; all deployments copy it."""
    directory = tmp_path_factory.mktemp("certificates")
    for line in on_loopback(block_with("certs init")).splitlines():
        ran = invoke(*shlex.split(line)[1:], cwd=directory)
        assert ran.returncode == 0, ran.stderr
    return directory


class Deployment:
    """The hosts of the pages as processes, with TLS. `host-N` stands for /etc/octopii and /var/lib/octopii."""

    def __init__(self, directory: Path, certificates: Path, kind: str) -> None:
        require_linux("further loopback addresses")
        self.directory = directory
        self.kind = kind
        self.addresses = {
            host: f"127.0.0.{host}:{address.rpartition(':')[2]}" for host, address in enumerate(free_addresses(4), 1)
        }
        self.http_addresses: dict[int, str] = {}
        self.servers: dict[int, Server] = {}
        self.unit_options: dict[int, list[str]] = {}
        shutil.copytree(certificates, directory, dirs_exist_ok=True)
        exports = dict(re.findall(r"(OCTOPII_\w+)=(\S+)", block_with("export ")))
        self.environment = {name: self.here(value) for name, value in exports.items()}

    def here(self, text: str, host: int = 1) -> str:
        """Replace the addresses and directories of the pages by those of the test."""
        for number, address in self.addresses.items():
            text = text.replace(f"10.0.0.{number}:5001", address)
        for number, address in self.http_addresses.items():
            text = text.replace(f"10.0.0.{number}:8001", address)
        text = re.sub("/etc/octopii/|/var/lib/octopii/", f"{self.directory}/host-{host}/", on_loopback(text))
        return text.replace("/backup/", f"{self.directory}/")

    def settings(self, host: int) -> Path:
        """Return the settings file of a host. The first call sets the host up as the page says."""
        path = self.directory / f"host-{host}" / "node.toml"
        if path.exists():  # a recipe may have changed it
            return path
        text = settings_of(self.kind).replace('bind_addr = "10.0.0.1', f'bind_addr = "10.0.0.{host}')
        if self.kind == "fixed ids" and host > 1:
            text = text.replace("node_id = 1", f"node_id = {host}").replace("is_initial_leader = true", "")
            text = re.sub(rf"(?m)^{host} = .*", "", text) + '1 = "10.0.0.1:5001"'
        elif host == 4:
            text = text.replace("10.0.0.3", "10.0.0.4")
        if host == 4:
            self.run("certs", "issue", "node-4", "--host", "127.0.0.4")
        path.parent.mkdir()
        path.write_text(self.here(text, host))
        shutil.copy(self.directory / "certs/ca.pem", path.parent)
        self.install_certificate(host, "certs")
        return path

    def install_certificate(self, host: int, source: str) -> None:
        """Copy the certificate and the key of a host to it."""
        for ending in ("pem", "key"):
            shutil.copy(
                self.directory / f"{source}/node-{host}.{ending}", self.directory / f"host-{host}/node.{ending}"
            )

    def serve_http(self, *hosts: int) -> None:
        """Give these nodes the unit's `--http` from their next start on, for recipes that call `curl`."""
        require("curl")
        self.environment["no_proxy"] = "*"
        for host, address in zip(hosts, free_addresses(len(hosts)), strict=True):
            self.http_addresses[host] = f"127.0.0.{host}:{address.rpartition(':')[2]}"
            self.unit_options[host] = [*self.unit_options.get(host, ()), "--http", self.http_addresses[host]]

    def lose(self, host: int) -> None:
        """Kill a node, and delete its data."""
        self.servers.pop(host).close()
        shutil.rmtree(self.directory / f"host-{host}/data")

    def voters(self) -> list[tuple[int, str]]:
        """Return the id and the address of each voter."""
        members = json.loads(self.run("member", "list", "--json"))
        return [(member["id"], member["address"]) for member in members if member["role"] == "voter"]

    def is_ready(self) -> bool:
        """Whether three nodes have joined, and can serve."""
        nodes = json.loads(self.run("status", "--json"))["nodes"]
        return len(nodes) == 3 and not any("error" in node or why_not_ready(node) for node in nodes)

    def wait_until_all_ready(self) -> None:
        """Wait until all started nodes are ready."""
        wait_until_ready(
            [server.as_node(self.addresses[host]) for host, server in self.servers.items()],
            tls_ca_file=str(self.directory / self.environment["OCTOPII_TLS_CA"]),
            tls_certificate_file=str(self.directory / self.environment["OCTOPII_TLS_CERT"]),
            tls_key_file=str(self.directory / self.environment["OCTOPII_TLS_KEY"]),
        )

    def start(self, node_id: int, *extra: object) -> None:
        """Start a node, and wait until it listens."""
        self._server(node_id, *extra).start()

    def start_all(self) -> None:
        """Start the nodes of the first three hosts, and wait until they are ready."""
        for host in (1, 2, 3):
            self._server(host).spawn()
        for server in self.servers.values():
            server.wait_until_listening()
        self.wait_until_all_ready()

    def _server(self, node_id: int, *extra: object) -> Server:
        if node_id not in self.servers:
            settings = self.settings(node_id)
            arguments = ["--config", settings, *self.unit_options.get(node_id, ()), *extra]
            self.servers[node_id] = Server(arguments, self.directory / f"node-{node_id}.log", cwd=settings.parent)
        return self.servers[node_id]

    def run(self, *arguments: object) -> bytes:
        """Run a command of the page and return its output."""
        ran = invoke(*arguments, environment=self.environment, cwd=self.directory)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    def follow(self, page: str, section: str, *, entry: int = 0) -> str:
        """Run all commands of a section that need no S3, with the default class, and return their output."""
        return self.follow_blocks([each for each in blocks(page, section, "sh") if "s3://" not in each], entry=entry)

    def follow_blocks(self, texts: list[str], *, entry: int = 0) -> str:
        """Run these blocks with the default class, and return their output."""
        assert texts
        recipe = "".join(texts)
        return self.type(recipe.replace("inventory:Inventory", DEFAULT_MACHINE).replace("81236", str(entry)))

    def type(self, recipe: str) -> str:
        """Run commands and return their output. A comment names the host; `systemctl` controls the node there."""
        host, output = 1, ""
        for line in recipe.splitlines():
            if line.startswith("# On host "):
                host = int(line.removeprefix("# On host ").split(",")[0])
            elif line in ("systemctl start octopii", "systemctl restart octopii"):
                with self.waiting_until_ready(host):
                    self.control(host, line.split()[1])
            elif line.startswith("systemctl "):
                self.control(host, line.split()[1])
            else:
                ran = subprocess.run(
                    self.here(line, host),
                    shell=True,
                    cwd=self.directory,
                    env={**os.environ, **self.environment, "PATH": f"{OCTOPII.parent}:{os.environ['PATH']}"},
                    capture_output=True,
                    timeout=TIMEOUT_SECONDS,
                    check=False,
                )
                assert ran.returncode == 0, (line, ran.stderr)
                output += ran.stdout.decode()
        return output

    def control(self, host: int, action: str) -> None:
        """Do what `systemctl` does with the unit in `deploy/`."""
        if action in ("stop", "restart"):
            server = self._server(host)
            if server.process is not None and server.process.poll() is None:
                assert server.end() == 0, server.log
            self.servers.pop(host).close()
        if action in ("start", "restart"):
            options = self.directory / f"host-{host}/options"
            extra = options.read_text().partition("=")[2].split() if options.exists() else []
            self.start(host, *extra)

    @contextmanager
    def waiting_until_ready(self, host: int) -> Iterator[None]:
        """Wait for the notification of the node that the block starts, as `systemctl` does."""
        with tempfile.TemporaryDirectory() as short, socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as listener:
            listener.bind(f"{short}/notify")
            listener.settimeout(TIMEOUT_SECONDS)
            with mock.patch.dict(os.environ, NOTIFY_SOCKET=listener.getsockname()):
                yield
            deadline = time.monotonic() + TIMEOUT_SECONDS
            while b"READY=1" not in listener.recv(4096):
                assert time.monotonic() < deadline, self.servers[host].log

    def close(self) -> None:
        """Kill all processes."""
        close_all(self.servers.values())
