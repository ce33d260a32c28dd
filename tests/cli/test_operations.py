"""The commands and files of the pages in `RECIPES` work, with real processes and other addresses."""

import contextlib
import datetime
import json
import re
import shlex
import shutil
import signal
import subprocess
import time
from collections.abc import Iterator
from pathlib import Path

import pytest

from octopii import BlockingClient, Config, DiskFull
from octopii.cli.exit_codes import FINAL
from octopii.net.certificates import issue_certificate
from tests.cli.deployment import Deployment, block_with, blocks, certificates, settings_of, without_systemd
from tests.cli.processes import invoke, octopii, one_line
from tests.integration.software import require
from tests.node.cluster import free_addresses
from tests.support.processes import TIMEOUT_SECONDS, Server
from tests.support.waiting import wait_until

__all__ = ["certificates"]  # a fixture

pytestmark = pytest.mark.integration

with_fixed_ids = pytest.mark.parametrize("deployment", ["fixed ids"], indirect=True)


@pytest.fixture
def deployment(tmp_path: Path, certificates: Path, request: pytest.FixtureRequest) -> Iterator[Deployment]:
    """Deploy three nodes as the page says, and store some data."""
    deployment = Deployment(tmp_path, certificates, getattr(request, "param", "operations"))
    try:
        deployment.start_all()
        assert deployment.run("propose", "--timeout", TIMEOUT_SECONDS, "SET colour green") == b"OK"
        yield deployment
    finally:
        deployment.close()


def test_the_settings_file_is_one(tmp_path: Path) -> None:
    """Every name in the TOML file is a setting, and its value is valid."""
    config = Config.from_toml(settings_of("fixed ids"))
    assert (config.node_id, config.peers, config.uses_tls) == (1, {2: "10.0.0.2:5001", 3: "10.0.0.3:5001"}, True)


def test_three_nodes_are_deployed_with_tls(deployment: Deployment) -> None:
    """`status` shows three nodes. Without a certificate, or with one from another authority, it is refused."""
    status = block_with("export ").splitlines()[-1].removeprefix("octopii ").split()
    nodes = json.loads(deployment.run(*status, "--json"))["nodes"]
    assert [node["id"] for node in nodes] == [1, 2, 3]
    deployment.follow("monitoring", "")
    printed, shown = (
        sorted(re.sub(r"[0-9a-f]{12}|[\d.:]+|[KMGT]iB", "", line).split() for line in text.splitlines()[:4])
        for text in (deployment.run("status").decode(), *blocks("monitoring", "", "text"))
    )
    assert printed == shown
    through_one = deployment.follow("operations", "One address for the cluster")
    assert [deployment.addresses[host] in through_one for host in (1, 2, 3)] == [True] * 3
    cluster = deployment.environment["OCTOPII_CLUSTER"]
    plain = invoke("query", "--cluster", cluster, "--timeout", 2, "GET colour")
    assert (plain.returncode in (3, 6), plain.stdout) == (True, b""), plain.stderr
    invoke("certs", "init", "--dir", "others", cwd=deployment.directory)
    invoke("certs", "issue", "client-ops", "--dir", "others", cwd=deployment.directory)
    others = {name: value.replace("certs/", "others/") for name, value in deployment.environment.items()}
    stranger = invoke("query", "--timeout", 2, "GET colour", environment=others, cwd=deployment.directory)
    assert (stranger.returncode in (3, 6), stranger.stdout) == (True, b""), stranger.stderr


def test_planned_work_goes_by_the_recipes(deployment: Deployment) -> None:
    """Nodes restart and move, certificates are issued and revoked, and the cluster keeps its data and takes writes."""
    deployment.follow("operations", "Restart and upgrade")
    for section in ("", "Issue a certificate", "Revoke a certificate"):
        deployment.follow("security", section)
    deployment.run("snapshot", "create", "--every-node")
    deployment.follow("operations", "Move a host")
    # Node 3 listens, but it may not have reached a leader yet.
    wait_until(
        lambda: json.loads(deployment.run("member", "list", "--json"))[2]["address"] == deployment.addresses[4],
        "node 3 has its new address",
        TIMEOUT_SECONDS,
        detail=lambda: deployment.servers[3].log,
    )
    assert deployment.run("query", "GET colour") == b"green"
    assert deployment.run("propose", "SET colour blue") == b"OK"


def test_another_supervisor_waits_until_a_node_is_ready(deployment: Deployment) -> None:
    """The loop needs no client certificate, and ends when the restarted node can serve."""
    deployment.serve_http(3)
    deployment.control(3, "restart")
    deployment.follow("operations", "Restart without systemd")
    assert deployment.is_ready()


def test_the_routes_of_the_status_page_can_be_called(tmp_path: Path) -> None:
    """The page's node serves its requests, on other ports."""
    curl = require("curl")
    node, http = free_addresses(2)
    commands = "".join(blocks("monitoring", "The status page", "sh"))
    commands = commands.replace("127.0.0.1:5001", node).replace("127.0.0.1:8001", http)
    serve, *requests = map(shlex.split, commands.splitlines())
    assert len(requests) == 2
    with contextlib.closing(Server(serve[2:], tmp_path / "node.log", cwd=tmp_path)) as server:
        server.start()
        assert invoke("kv", "put", "--cluster", node, "--timeout", TIMEOUT_SECONDS, "colour", "green").returncode == 0
        for request in requests:
            subprocess.run([curl, "--fail", "--noproxy", "*", *request[1:]], check=True, timeout=TIMEOUT_SECONDS)


def test_a_browser_s_certificate_opens_the_view_of_the_state_machine(deployment: Deployment) -> None:
    """The refusal that the tab shows names the recipe, and the route behind the tab accepts the recipe's file."""
    require("openssl")
    deployment.serve_http(1)
    deployment.type("systemctl restart octopii")
    request = "curl --silent --cacert certs/ca.pem https://10.0.0.1:8001/v1/state-machine"
    section = "Give a browser a certificate"
    assert f"'{section}' in docs/security.md" in json.loads(deployment.type(request))["detail"]

    (recipe,) = blocks("security", section, "sh")
    deployment.type(recipe.replace("-export", "-export -passout pass:secret"))  # it would ask on the terminal
    assert "KvStateMachine" in deployment.type(f"{request} --fail --cert-type P12 --cert ann.p12:secret")


def test_tls_is_turned_on_in_a_running_cluster(tmp_path: Path, certificates: Path) -> None:
    """The cluster keeps its data. As the page warns, a call with an earlier idempotency key is applied again."""
    with contextlib.closing(Deployment(tmp_path, certificates, "operations")) as deployment:
        with_tls = {path: path.read_text() for path in map(deployment.settings, (1, 2, 3))}
        for path, text in with_tls.items():
            path.write_text(re.sub(r"(?m)^tls_.*", "", text) + "insecure = true\n")
        for host in (1, 2, 3):
            deployment.start(host)
        with BlockingClient(deployment.environment["OCTOPII_CLUSTER"], timeout=TIMEOUT_SECONDS) as client:
            client.propose("SET colour green", idempotency_key="first")
            client.propose("SET colour blue")

        for path, text in with_tls.items():
            path.write_text(text)
        deployment.follow("security", "Turn TLS on")
        deployment.wait_until_all_ready()
        assert deployment.run("query", "GET colour") == b"blue"
        deployment.run("propose", "--idempotency-key", "first", "SET colour green")
        assert deployment.run("query", "GET colour") == b"green"


def test_the_authority_is_rotated(deployment: Deployment) -> None:
    """Running nodes accept both authorities during the rotation, and only the new one after it."""
    old, new = (deployment.directory / name for name in ("certs", "new-certs"))
    deployment.run("certs", "issue", "client-lost")
    deployment.run("certs", "revoke", "client-lost")
    deployment.follow("security", "Rotate the CA")

    def trust(authorities: Path) -> None:
        for place in (old, *deployment.directory.glob("host-*")):
            shutil.copy(authorities, place / "ca.pem")

    def accepts(directory: Path) -> bool:
        files = ["--tls-cert", directory / "client-ops.pem", "--tls-key", directory / "client-ops.key"]
        ran = invoke("query", *files, "GET colour", environment=deployment.environment, cwd=deployment.directory)
        return ran.stdout == b"green"

    trust(deployment.directory / "both.pem")
    assert (accepts(old), accepts(new)) == (True, True)
    for host in (1, 2, 3):
        deployment.install_certificate(host, "new-certs")
    assert (accepts(old), accepts(new)) == (True, True)
    trust(new / "ca.pem")
    assert (accepts(old), accepts(new)) == (False, True)
    with deployment.waiting_until_ready(3):
        deployment.control(3, "restart")


def test_a_leaked_key_is_replaced_and_expired_certificates_are_renewed(deployment: Deployment) -> None:
    """Node 3 gets a new key while it runs, and the old key is refused. Node 1 is down with an expired certificate."""
    certs = deployment.directory / "certs"
    leaked = shutil.copytree(certs, deployment.directory / "leaked")

    def accepts_the_old_key() -> bool:
        files = ["--tls-cert", leaked / "node-3.pem", "--tls-key", leaked / "node-3.key", "--timeout", 2]
        ran = invoke("query", *files, "GET colour", environment=deployment.environment, cwd=deployment.directory)
        return ran.stdout == b"green"

    assert accepts_the_old_key()
    deployment.control(1, "stop")
    expired, _ = issue_certificate(
        "node-1",
        authority=(certs / "ca.pem").read_bytes(),
        authority_key=(certs / "ca.key").read_bytes(),
        now=datetime.datetime.now(datetime.UTC) - datetime.timedelta(days=2),
        days=1,
        own_key=(certs / "node-1.key").read_bytes(),
        hosts=["127.0.0.1"],
    )
    (certs / "node-1.pem").write_bytes(expired)
    deployment.install_certificate(1, "certs")
    assert "has expired" in octopii("serve", "--config", deployment.settings(1)).stderr.decode()

    deployment.follow("security", "Replace a leaked key")
    deployment.install_certificate(3, "certs")
    for host in (1, 2, 3):
        shutil.copy(certs / "ca.pem", deployment.directory / f"host-{host}")
    deployment.follow("security", "Renew a certificate")
    for host in (1, 2, 3):
        shutil.copy(certs / f"node-{host}.pem", deployment.directory / f"host-{host}/node.pem")
    deployment.type("systemctl start octopii")
    deployment.control(2, "stop")  # so node 3 is half of the majority
    assert deployment.run("query", "--timeout", TIMEOUT_SECONDS, "GET colour") == b"green"
    assert not accepts_the_old_key()


@with_fixed_ids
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
    for path in (deployment.directory / "host-3/data").glob("*.wal"):
        path.write_bytes(path.read_bytes().replace(b"SET needle in", b"SET noodle in"))
    deployment.control(3, "start")
    for text in ("of its log is corrupt", "is no longer quarantined") if has_crashed else ("its snapshot has them",):
        deployment.servers[3].wait_for_log(text)
    deployment.control(1, "stop")
    assert deployment.run("query", "GET needle") == b"in-the-log"


def test_a_lost_disk_and_a_lost_host_are_replaced(deployment: Deployment) -> None:
    """Host 3 returns with an empty disk and gets a new id. Then it is lost for good, and host 4 takes its place."""
    addresses = deployment.addresses
    deployment.serve_http(3, 4)
    deployment.lose(3)
    deployment.type(without_systemd(*blocks("operations", "Replace a node", "sh")))
    assert deployment.voters() == [(1, addresses[1]), (2, addresses[2]), (4, addresses[3])]
    shown = deployment.here(*blocks("operations", "Replace a node", "text")).split()
    wait_until(lambda: deployment.run("member", "list").decode().split() == shown)
    deployment.lose(3)
    deployment.type(without_systemd(*blocks("operations", "Replace a host under a new address", "sh")))
    assert [address for _, address in deployment.voters()] == [addresses[1], addresses[2], addresses[4]]
    deployment.servers[2].close()  # the new node is half of what is left of the majority
    assert deployment.run("query", "GET colour") == b"green"


def test_an_emptied_node_does_not_look_like_a_voter(deployment: Deployment) -> None:
    """Its state machine has another name, so it keeps waiting. The roles in the JSON are those of earlier releases."""
    deployment.run("transfer-leader", 1)
    deployment.lose(3)
    other = "from octopii.machines import KvStateMachine\nclass Other(KvStateMachine): ...\n"
    (deployment.directory / "host-3/other.py").write_text(other)
    deployment.start(3, "--state-machine", "other:Other")

    assert deployment.run("status").splitlines()[3].split()[2] == b"joining"
    assert b"voter, not connected" in deployment.run("member", "list").splitlines()[3]
    emptied = json.loads(deployment.run("status", "--json"))["nodes"][2]
    assert (emptied["role"], emptied["started"], len(deployment.voters())) == ("follower", False, 3)


def test_a_member_list_grows_and_shrinks(deployment: Deployment) -> None:
    """The recipes add host 4, remove it, and take it back with its data."""
    names = list(deployment.addresses.values())
    settings = deployment.settings(4)
    settings.write_text(re.sub(r"members = .*", f"members = {json.dumps(names)}", settings.read_text()))
    deployment.follow("operations", "Add a node")
    assert [address for _, address in deployment.voters()] == names
    remove, take_back = blocks("operations", "Remove a node", "sh")
    deployment.type(remove)
    wait_until(lambda: [address for _, address in deployment.voters()] == names[:3])
    deployment.type(take_back)
    wait_until(lambda: [address for _, address in deployment.voters()] == names, "host 4 is back", TIMEOUT_SECONDS)


@with_fixed_ids
def test_a_node_is_replaced(deployment: Deployment) -> None:
    """The recipe replaces node 3, which is dead, by node 4."""
    deployment.servers[3].close()
    deployment.start(4)
    deployment.follow("other-ways", "Replace a fixed id")
    members = json.loads(deployment.run("member", "list", "--json"))
    assert [(member["id"], member["role"]) for member in members] == [(1, "voter"), (2, "voter"), (4, "voter")]
    deployment.servers[2].close()  # the new node is half of what is left of the majority
    assert deployment.run("propose", "SET after replacement") == b"OK"


@with_fixed_ids
def test_a_node_is_added_and_another_one_leaves(deployment: Deployment) -> None:
    """The recipe adds node 4 and removes node 3, whose process ends so that its service does not restart it.

    Then node 4 is lost, and is removed too.
    """
    deployment.start(4)
    add, leave, remove = blocks("other-ways", "Add and remove fixed ids", "sh")
    deployment.type(add + leave)
    members = json.loads(deployment.run("member", "list", "--json"))
    assert [(member["id"], member["role"]) for member in members] == [(1, "voter"), (2, "voter"), (4, "voter")]
    process = deployment.servers[3].process
    assert process is not None
    process.communicate(timeout=TIMEOUT_SECONDS)
    assert process.returncode in FINAL
    deployment.servers[4].close()
    deployment.type(remove)
    wait_until(lambda: [node_id for node_id, _ in deployment.voters()] == [1, 2])


@with_fixed_ids
def test_a_wiped_node_is_refused(deployment: Deployment) -> None:
    """A node that returns without its data exits with 6 and says what to do."""
    deployment.lose(3)
    ran = octopii("serve", "--config", deployment.settings(3))
    assert ran.returncode == 6, ran.stderr
    assert "new id" in ran.stderr.decode()


def restore(deployment: Deployment, file: str) -> None:
    """Follow the steps of a restore after the choice of the file."""
    on_every_host, _ = blocks("backups", "Restore a backup", "sh")
    for host in (3, 2, 1):
        deployment.type(f"# On host {host}\n{on_every_host}")
    start_restored(deployment, file)


def start_restored(deployment: Deployment, file: str) -> None:
    """Follow the steps of a restore on hosts that have no data directory."""
    _, start = blocks("backups", "Restore a backup", "sh")
    deployment.type(start.replace("octopii-monday", file))


def test_a_backup_is_restored(deployment: Deployment) -> None:
    """The recipes export an earlier state, save a snapshot, and create a new cluster from the snapshot."""
    entry = max(node["applied_index"] for node in json.loads(deployment.run("status", "--json"))["nodes"])
    deployment.run("snapshot", "create", "--every-node")  # so host 1 has that entry
    deployment.follow("backups", "Undo a mistake", entry=entry)
    assert (deployment.directory / "before").exists()
    deployment.follow("backups", "Save a backup")
    assert len(list(deployment.directory.glob("nightly-*.snapshot"))) == 1
    deployment.run("propose", "SET colour red")
    restore(deployment, "octopii-monday")
    assert deployment.run("query", "GET colour") == b"green"


def test_a_disk_snapshot_is_restored(deployment: Deployment) -> None:
    """The new cluster has the state of the copied volume, but its revisions are above those of the old cluster."""
    deployment.run("snapshot", "create", "--every-node")  # so host 1 has the write
    deployment.control(1, "stop")
    shutil.copytree(deployment.directory / "host-1/data", deployment.directory / "copy-of-node-1")
    deployment.control(1, "start")
    deployment.run("propose", "SET colour red")
    before = json.loads(deployment.run("kv", "put", "size", "large", "--json"))["revision"]
    deployment.follow("backups", "Export a disk snapshot")
    restore(deployment, "monday.snapshot")
    assert deployment.run("query", "GET colour") == b"green"
    assert json.loads(deployment.run("kv", "put", "size", "small", "--json"))["revision"] > before


def test_a_new_cluster_continues_with_the_data_of_the_last_node(deployment: Deployment) -> None:
    """Two of three nodes are lost. The recipe creates a new cluster, and empty nodes join it."""
    for lost in (2, 3):
        deployment.lose(lost)
    deployment.follow("backups", "Loss of a majority")
    start_restored(deployment, "survivor")
    assert deployment.run("query", "--timeout", TIMEOUT_SECONDS, "GET colour") == b"green"
    assert deployment.run("propose", "SET colour blue") == b"OK"


def test_an_archive_that_is_newer_than_the_last_node_is_chosen(tmp_path: Path, certificates: Path) -> None:
    """The remaining node has missed a write. The page's rule chooses the export of the archive, which has it."""
    (tmp_path / "archive").mkdir()
    archive = str(tmp_path / "archive")
    export_node, export_archive = blocks("backups", "Loss of a majority", "sh")
    with contextlib.closing(Deployment(tmp_path, certificates, "operations")) as deployment:
        for host in (1, 2, 3):
            deployment.unit_options[host] = ["--archive", archive]
        deployment.start_all()
        deployment.run("propose", "--timeout", TIMEOUT_SECONDS, "SET colour green")
        deployment.servers[1].close()
        deployment.run("propose", "--timeout", TIMEOUT_SECONDS, "SET colour red")
        wait_until(lambda: b"colour red" in invoke("history", archive).stdout, "it is archived", TIMEOUT_SECONDS)
        for lost in (2, 3):
            deployment.lose(lost)
        printed = deployment.follow_blocks([export_node, export_archive.replace("s3://bucket/shop", archive)])
        exports = re.findall(r"(\w+): .* entry (\d+) of term (\d+)", printed)
        chosen, _, _ = max(exports, key=lambda each: (int(each[2]), int(each[1])))
        assert (len(exports), chosen) == (2, "archived")
        start_restored(deployment, chosen)
        assert deployment.run("query", "--timeout", TIMEOUT_SECONDS, "GET colour") == b"red"


@with_fixed_ids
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
        with BlockingClient(address) as client:  # the warning of a snapshot that did not fit ends a tick later
            wait_until(lambda: not client.node_status()["warnings"], detail=client.node_status)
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


def test_a_command_that_stops_a_replica_can_be_skipped(tmp_path: Path, certificates: Path) -> None:
    """If `apply` runs out of memory, all nodes halt and name the entry. After the steps, they need no option."""
    greedy = (
        "from octopii.machines import KvStateMachine\n"
        "class Greedy(KvStateMachine):\n"
        "    def apply(self, command):\n"
        "        if command == b'SET all memory': raise MemoryError\n"
        "        return super().apply(command)\n"
    )
    skip, take_snapshots = blocks("halted-node", "A command halts every node", "sh")
    with contextlib.closing(Deployment(tmp_path, certificates, "operations")) as deployment:
        for host in (1, 2, 3):
            (deployment.settings(host).parent / "greedy.py").write_text(greedy)
            deployment.unit_options[host] = ["--state-machine", "greedy:Greedy"]
        deployment.start_all()
        deployment.run("propose", "--timeout", TIMEOUT_SECONDS, "SET colour green")
        operator = {"environment": deployment.environment, "cwd": tmp_path}
        assert invoke("propose", "--timeout", 2, "SET all memory", **operator).returncode in (3, 4)
        for host in (1, 2, 3):
            deployment.servers[host].wait_for_log("--skip-entry")
        (index,) = set(re.findall(r"--skip-entry (\d+)", invoke("status", **operator).stdout.decode()))
        for host in (1, 2, 3):
            deployment.type(f"# On host {host}\n{skip.replace('81237', index)}")
        deployment.wait_until_all_ready()
        wait_until(lambda: invoke("status", **operator).returncode == 0)
        deployment.type(take_snapshots)
        for host in (1, 2, 3):
            (tmp_path / f"host-{host}/options").unlink()
            deployment.servers.pop(host).close()  # a clean stop would take a snapshot too
        for host in (1, 2, 3):
            deployment.start(host)
        assert deployment.run("query", "--timeout", TIMEOUT_SECONDS, "GET colour") == b"green"
        assert deployment.run("propose", "SET colour blue") == b"OK"
    export = ["snapshot", "export", "data", "backup", "--state-machine", "greedy:Greedy", "--skip-entry", index]
    assert octopii(*export, cwd=tmp_path / "host-1").returncode == 0
    export = ["snapshot", "export", "data", "earlier", "--state-machine", "greedy:Greedy", "--until", index]
    assert f"add --skip-entry {index}" in octopii(*export, cwd=tmp_path / "host-1").stderr.decode()
    assert octopii(*export, "--skip-entry", index, cwd=tmp_path / "host-1").returncode == 0
