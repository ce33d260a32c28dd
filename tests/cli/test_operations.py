"""The commands and files in docs/operations.md work, with real processes and other addresses."""

import contextlib
import json
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import tempfile
import time
import tomllib
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from unittest import mock

import pytest

from octopii import BlockingClient, Config, DiskFull
from octopii.cli.common import DEFAULT_MACHINE
from octopii.cli.exit_codes import FINAL
from tests.cli.processes import OCTOPII, TIMEOUT_SECONDS, Server, invoke, octopii, one_line
from tests.node.cluster import free_addresses
from tests.node.test_lock_mistakes import wait_until

pytestmark = pytest.mark.integration

PAGE = (Path(__file__).resolve().parent.parent.parent / "docs" / "operations.md").read_text(encoding="utf-8")


def blocks(section: str, language: str) -> list[str]:
    """Return the code blocks of one section."""
    text = PAGE.split(f"\n## {section}\n", 1)[1].split("\n## ", 1)[0]
    return re.findall(rf"^```{language}\n(.*?)^```$", text, re.DOTALL | re.MULTILINE)


def block_with(words: str) -> str:
    """Return the only block of commands that contains these words, for a deployment."""
    (block,) = [block for block in blocks("Deploy three nodes", "sh") if words in block]
    return block


@pytest.fixture(scope="module")
def certificates(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """What the page's commands for certificates create; all deployments copy it."""
    directory = tmp_path_factory.mktemp("certificates")
    for line in block_with("certs init").splitlines():
        ran = invoke(*shlex.split(line)[1:], cwd=directory)
        assert ran.returncode == 0, ran.stderr
    return directory


class Deployment:
    """The three hosts of the page as processes on this host, with TLS."""

    def __init__(self, directory: Path, certificates: Path) -> None:
        self.directory = directory
        self.addresses = dict(enumerate(free_addresses(4), 1))
        self.servers: dict[int, Server] = {}
        shutil.copytree(certificates, directory, dirs_exist_ok=True)
        exports = dict(re.findall(r"(OCTOPII_\w+)=(\S+)", block_with("export ")))
        self.environment = {name: self.here(value) for name, value in exports.items()}

    def here(self, text: str) -> str:
        """Replace the addresses and directories of the page by those of the test."""
        for number, address in self.addresses.items():
            text = text.replace(f"10.0.0.{number}:5001", address)
        text = text.replace("/etc/octopii/", f"{self.directory}/certs/").replace(
            "/var/lib/octopii/", f"{self.directory}/"
        )
        return text.replace("/backup/", f"{self.directory}/")

    def settings(self, node_id: int, *, founders: bool = True) -> Path:
        """Return the settings file of the page, as it is on another host."""
        (text,) = blocks("Deploy three nodes", "toml")
        settings = tomllib.loads(self.here(text))
        peers = {number: address for number, address in self.addresses.items() if number != node_id and number < 4}
        lines = [
            f"node_id = {node_id}",
            f'bind_addr = "{self.addresses[node_id]}"',
            f'data_dir = "{settings["data_dir"].replace("node-1", f"node-{node_id}")}"',
            f"is_initial_leader = {str(founders and node_id == 1).lower()}",
            f'tls_ca_file = "{settings["tls_ca_file"]}"',
            *(
                f'{name} = "{settings[name].replace("node-1", f"node-{node_id}")}"'
                for name in ("tls_certificate_file", "tls_key_file")
            ),
            "[peers]",
            *(f'{peer} = "{address}"' for peer, address in peers.items()),
        ]
        path = self.directory / f"node-{node_id}.toml"
        if not path.exists():  # otherwise a recipe may have changed it
            path.write_text("\n".join(lines))
            (self.directory / f"host-{node_id}").mkdir()
        return path

    def start(self, node_id: int, *extra: object) -> None:
        """Start a node."""
        if node_id not in self.servers:
            self.servers[node_id] = Server(
                ["--config", self.settings(node_id), *extra], self.directory / f"node-{node_id}.log"
            )
        self.servers[node_id].start()

    def run(self, *arguments: object) -> bytes:
        """Run a command of the page and return its output."""
        ran = invoke(*arguments, environment=self.environment, cwd=self.directory)
        assert ran.returncode == 0, ran.stderr
        return ran.stdout

    def follow(self, section: str) -> None:
        """Run the commands of a recipe as they are. A comment names the host; `systemctl` controls the node there."""
        host = 1
        for line in "".join(blocks(section, "sh")).splitlines():
            if line.startswith("# On host "):
                host = int(line.removeprefix("# On host ").split(",")[0])
            elif line in ("systemctl start octopii", "systemctl restart octopii"):
                with self.waiting_until_ready(host):
                    self.control(host, line.split()[1])
            elif line.startswith("systemctl "):
                self.control(host, line.split()[1])
            else:
                settings = {"node.toml": f"node-{host}.toml", "options": f"options-{host}", "": f"host-{host}/"}
                for name, file in settings.items():
                    line = line.replace(f"/etc/octopii/{name}", f"{self.directory}/{file}")
                ran = subprocess.run(
                    self.here(line).replace("inventory:Inventory", DEFAULT_MACHINE),
                    shell=True,
                    cwd=self.directory,
                    env={**os.environ, **self.environment, "PATH": f"{OCTOPII.parent}:{os.environ['PATH']}"},
                    capture_output=True,
                    timeout=TIMEOUT_SECONDS,
                    check=False,
                )
                assert ran.returncode == 0, (line, ran.stderr)

    def control(self, host: int, action: str) -> None:
        """Do what `systemctl` does with the unit in `deploy/`."""
        if action in ("stop", "restart"):
            server = self.servers[host]
            if server.process is not None and server.process.poll() is None:
                assert server.end() == 0, server.log
            self.servers.pop(host).close()
        if action in ("start", "restart"):
            options = self.directory / f"options-{host}"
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
        for server in self.servers.values():
            server.close()


@pytest.fixture
def deployment(tmp_path: Path, certificates: Path) -> Iterator[Deployment]:
    """Deploy three nodes as the page says, and store some data."""
    deployment = Deployment(tmp_path, certificates)
    try:
        for node_id in (1, 2, 3):
            deployment.start(node_id)
        assert deployment.run("propose", "SET colour green") == b"OK"
        yield deployment
    finally:
        deployment.close()


def test_the_settings_file_is_one(tmp_path: Path) -> None:
    """Every name in the TOML file is a setting, and its value is valid."""
    (text,) = blocks("Deploy three nodes", "toml")
    config = Config.from_toml(text)
    assert (config.node_id, config.peers, config.uses_tls) == (1, {2: "10.0.0.2:5001", 3: "10.0.0.3:5001"}, True)


def test_three_nodes_are_deployed_with_tls(deployment: Deployment) -> None:
    """`status` shows three nodes. Without a certificate, or with one from another authority, it is refused."""
    status = block_with("export ").splitlines()[-1].removeprefix("octopii ").split()
    nodes = json.loads(deployment.run(*status, "--json"))["nodes"]
    assert [node["id"] for node in nodes] == [1, 2, 3]
    assert all("error" not in node for node in nodes)
    cluster = deployment.environment["OCTOPII_CLUSTER"]
    plain = invoke("query", "--cluster", cluster, "--timeout", 2, "GET colour")
    assert (plain.returncode in (3, 6), plain.stdout) == (True, b""), plain.stderr
    invoke("certs", "init", "--dir", "others", cwd=deployment.directory)
    invoke("certs", "issue", "client-ops", "--dir", "others", cwd=deployment.directory)
    others = {name: value.replace("certs/", "others/") for name, value in deployment.environment.items()}
    stranger = invoke("query", "--timeout", 2, "GET colour", environment=others, cwd=deployment.directory)
    assert (stranger.returncode in (3, 6), stranger.stdout) == (True, b""), stranger.stderr


def test_planned_work_goes_by_the_recipes(deployment: Deployment) -> None:
    """Nodes are restarted, moved and get new certificates, and the cluster has all data and accepts writes."""
    deployment.follow("Restart and upgrade")
    deployment.follow("Renew a certificate")
    deployment.run("snapshot", "create", "--every-node")
    deployment.follow("Move a host")
    deadline = time.monotonic() + TIMEOUT_SECONDS  # node 3 listens, but it may not have reached a leader yet
    while json.loads(deployment.run("member", "list", "--json"))[2]["address"] != deployment.addresses[4]:
        assert time.monotonic() < deadline, deployment.servers[3].log
    assert deployment.run("query", "GET colour") == b"green"
    assert deployment.run("propose", "SET colour blue") == b"OK"


def test_the_authority_is_rotated(deployment: Deployment) -> None:
    """Running nodes accept both authorities during the rotation, and only the new one after it."""
    used, old, new = (deployment.directory / name for name in ("certs", "old-certs", "new-certs"))
    deployment.run("certs", "issue", "client-lost")
    deployment.run("certs", "revoke", "client-lost")
    deployment.follow("Rotate the CA")
    shutil.copytree(used, old)

    def accepts(directory: Path) -> bool:
        files = ["--tls-cert", directory / "client-ops.pem", "--tls-key", directory / "client-ops.key"]
        ran = invoke("query", *files, "GET colour", environment=deployment.environment, cwd=deployment.directory)
        return ran.stdout == b"green"

    shutil.copy(deployment.directory / "both.pem", used / "ca.pem")
    assert (accepts(old), accepts(new)) == (True, True)
    shutil.copytree(new, used, ignore=shutil.ignore_patterns("ca.*"), dirs_exist_ok=True)
    assert (accepts(old), accepts(new)) == (True, True)
    shutil.copy(new / "ca.pem", used / "ca.pem")
    assert (accepts(old), accepts(new)) == (False, True)
    with deployment.waiting_until_ready(3):
        deployment.control(3, "restart")


@pytest.mark.parametrize("has_crashed", [False, True])
def test_a_corrupt_log_needs_no_operator(deployment: Deployment, has_crashed: bool) -> None:
    """The node starts with a corrupt entry. It has it again afterwards, from its snapshot or from the leader."""

    def write(command: str) -> None:
        """Return when node 3 has applied the command. The others are a majority without it."""
        deployment.run("propose", command)
        wait_until(is_applied)

    def is_applied() -> bool:
        nodes = json.loads(deployment.run("status", "--json"))["nodes"]
        if len(nodes) < 3 or any("error" in node or node["not_ready"] for node in nodes):
            return False
        is_active = nodes[2]["deploy"]["state"] == "active"
        return is_active and all(nodes[2]["applied_index"] >= node["last_index"] for node in nodes)

    write("SET colour red")  # the snapshot that follows the naming of the program must not have the needle
    write("SET needle in-the-log")
    write("SET colour blue")
    if has_crashed:
        time.sleep(1.0)  # a corrupt entry of the last sync would be a torn write
        write("SET colour green")
        deployment.servers[3].end(signal.SIGKILL)
    else:
        deployment.control(3, "stop")
    for path in (deployment.directory / "node-3").glob("*.wal"):
        path.write_bytes(path.read_bytes().replace(b"SET needle in", b"SET noodle in"))
    deployment.control(3, "start")
    for text in ("of its log is corrupt", "is no longer quarantined") if has_crashed else ("its snapshot has them",):
        deployment.servers[3].wait_for_log(text)
    deployment.control(1, "stop")
    assert deployment.run("query", "GET needle") == b"in-the-log"


def test_a_node_is_replaced(deployment: Deployment) -> None:
    """The recipe replaces node 3, which is dead, by node 4."""
    deployment.servers[3].close()
    invoke("certs", "issue", "node-4", "--dir", "certs", cwd=deployment.directory)
    deployment.start(4)
    deployment.follow("Replace a node")
    members = json.loads(deployment.run("member", "list", "--json"))
    assert [(member["id"], member["role"]) for member in members] == [(1, "voter"), (2, "voter"), (4, "voter")]
    deployment.servers[2].close()  # the new node is half of what is left of the majority
    assert deployment.run("propose", "SET after replacement") == b"OK"


def test_a_node_is_added_and_another_one_leaves(deployment: Deployment) -> None:
    """The recipe adds node 4 and removes node 3, whose process ends so that its service does not restart it."""
    invoke("certs", "issue", "node-4", "--dir", "certs", cwd=deployment.directory)
    deployment.start(4)
    deployment.follow("Grow and shrink")
    members = json.loads(deployment.run("member", "list", "--json"))
    assert [(member["id"], member["role"]) for member in members] == [(1, "voter"), (2, "voter"), (4, "voter")]
    process = deployment.servers[3].process
    assert process is not None
    process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode in FINAL


def test_a_wiped_node_is_refused(deployment: Deployment) -> None:
    """A node that returns without its data exits with 6 and says what to do."""
    deployment.servers[3].close()
    directory = deployment.directory / "node-3"
    for path in sorted(directory.rglob("*"), reverse=True):
        path.unlink() if path.is_file() else path.rmdir()
    ran = octopii("serve", "--config", deployment.settings(3))
    assert ran.returncode == 6, ran.stderr
    assert "new id" in ran.stderr.decode()


def test_a_backup_is_restored(deployment: Deployment) -> None:
    """The recipe saves a snapshot, and creates a new cluster from it."""
    deployment.follow("Back up and restore")
    assert deployment.run("query", "GET colour") == b"green"


def test_a_new_cluster_continues_with_the_data_of_the_last_node(deployment: Deployment) -> None:
    """Two of three nodes are lost. The recipe creates a new cluster, and empty nodes join it."""
    for lost in (2, 3):
        deployment.servers[lost].close()
        shutil.rmtree(deployment.directory / f"node-{lost}")
    deployment.follow("Loss of a majority")
    deployment.start(2)
    assert deployment.run("query", "GET colour") == b"green"
    assert deployment.run("propose", "SET colour blue") == b"OK"


def test_reads_are_possible_without_a_majority(deployment: Deployment) -> None:
    """With one of three nodes, writes fail and stale reads work."""
    deployment.servers[2].close()
    deployment.servers[3].close()
    ran = invoke(
        "propose", "--timeout", 0.5, "SET no majority", environment=deployment.environment, cwd=deployment.directory
    )
    assert ran.returncode in (3, 4)
    one_line(ran)
    alone = {**deployment.environment, "OCTOPII_CLUSTER": deployment.addresses[1]}
    ran = invoke("query", "--consistency", "stale", "GET colour", environment=alone, cwd=deployment.directory)
    assert ran.stdout == b"green", ran.stderr


def _on_a_small_volume(tmp_path: Path, megabytes: int) -> tuple[Server, str]:
    """Return a node, not started yet, that mounts a volume of its own, and its address."""
    (address,) = free_addresses(1)
    (tmp_path / "volume").mkdir()
    arguments = ["--bind", address, "--data-dir", tmp_path / "volume" / "node", "--initial-leader"]
    mount = f"mount -t tmpfs -o size={megabytes}m none {shlex.quote(str(tmp_path / 'volume'))}"
    server = Server(
        arguments, tmp_path / "node.log", prefix=["unshare", "-Urm", "sh", "-c", f'{mount} && exec "$@"', "sh"]
    )
    return server, address


def _can_mount() -> bool:
    """Whether this user can mount a small file system in its own namespace."""
    try:
        return subprocess.run(["unshare", "-Urm", "mount", "-t", "tmpfs", "none", "/tmp"], check=False).returncode == 0
    except OSError:
        return False


@pytest.mark.skipif(not _can_mount(), reason="needs a file system of its own: unshare and mount")
def test_a_full_disk_is_over_when_there_is_room(tmp_path: Path) -> None:
    """On a full volume, writes raise `DiskFull` and reads work. When there is space again, writes continue."""
    server, address = _on_a_small_volume(tmp_path, 200)
    try:
        server.start()
        assert invoke("propose", "--cluster", address, "SET colour green").stdout == b"OK"
        assert server.process is not None
        filler = Path(f"/proc/{server.process.pid}/root{tmp_path}/volume/filler")
        with filler.open("wb", buffering=0) as file, contextlib.suppress(OSError):
            while True:
                file.write(bytes(1 << 20))
        server.wait_for_log("refuses writes")
        ran = invoke("propose", "--cluster", address, "--timeout", 2, "SET colour blue")
        assert ran.returncode == 3
        assert "free some disk space" in one_line(ran)
        assert invoke("query", "--cluster", address, "GET colour").stdout == b"green"
        (node,) = json.loads(invoke("status", "--cluster", address, "--json").stdout)["nodes"]
        assert node["disk"]["low"]
        assert "free some disk space" in node["warnings"]["disk"]
        filler.unlink()
        server.wait_for_log("resolved: node 1 refuses writes")
        assert invoke("propose", "--cluster", address, "SET colour blue").stdout == b"OK"
        (node,) = json.loads(invoke("status", "--cluster", address, "--json").stdout)["nodes"]
        assert node["warnings"] == {}
    finally:
        server.close()


@pytest.mark.integration
@pytest.mark.skipif(not _can_mount(), reason="needs a file system of its own: unshare and mount")
def test_a_volume_that_keys_have_filled_can_be_backed_up_and_emptied(tmp_path: Path) -> None:
    """With the default settings, writes end while a snapshot still fits, and resume after deletes."""
    server, address = _on_a_small_volume(tmp_path, 300)
    try:
        server.start()
        with BlockingClient(address) as client:
            stored = 0
            with contextlib.suppress(DiskFull):
                while stored < 700:
                    client.kv.put(f"{stored}", bytes(500_000))
                    stored += 1
                    time.sleep(0.01)  # the node looks at its disk with each tick
            assert 50 < stored < 700
            ran = invoke("snapshot", "save", tmp_path / "full.backup", "--cluster", address)
            assert ran.returncode == 0, ran.stderr
            for number in range(stored):
                client.kv.delete(f"{number}")
            wait_until(lambda: "disks" not in client.node_status()["warnings"])
            client.kv.put("again", "yes")
    finally:
        server.close()


def test_a_command_that_stops_a_replica_can_be_skipped(tmp_path: Path) -> None:
    """If `apply` runs out of memory, the node stops and names the entry, and `--skip-entry` skips it."""
    (tmp_path / "greedy.py").write_text(
        "from octopii.machines import KvStateMachine\n"
        "class Greedy(KvStateMachine):\n"
        "    def apply(self, command):\n"
        "        if command == b'SET all memory': raise MemoryError\n"
        "        return super().apply(command)\n"
    )
    (address,) = free_addresses(1)
    arguments = [
        "--bind",
        address,
        "--data-dir",
        tmp_path / "node",
        "--state-machine",
        "greedy:Greedy",
        "--initial-leader",
    ]
    server = Server(arguments, tmp_path / "node.log", cwd=tmp_path)
    try:
        server.start()
        assert invoke("propose", "--cluster", address, "SET colour green").stdout == b"OK"
        assert invoke("propose", "--cluster", address, "--timeout", 2, "SET all memory").returncode in (3, 4)
        (node,) = json.loads(invoke("status", "--cluster", address, "--json").stdout)["nodes"]
        assert "MemoryError" in node["failure"]
        (index,) = re.findall(r"at entry (\d+)", node["warnings"]["apply"])
    finally:
        server.close()
    (tmp_path / "node.toml").write_text(f'bind_addr = "{address}"\ndata_dir = "node"\n')
    (recipe,) = blocks("A command stops every replica", "sh")
    recipe = recipe.replace("/etc/octopii/", "").replace("inventory:Inventory", "greedy:Greedy").replace("81237", index)
    server = Server(shlex.split(recipe.removeprefix("octopii serve")), tmp_path / "node.log", cwd=tmp_path)
    try:
        server.start()
        assert invoke("query", "--cluster", address, "GET colour").stdout == b"green"
        assert invoke("propose", "--cluster", address, "SET colour blue").stdout == b"OK"
    finally:
        server.close()
    export = ["snapshot", "export", "node", "backup", "--state-machine", "greedy:Greedy", "--skip-entry", index]
    assert octopii(*export, cwd=tmp_path).returncode == 0
