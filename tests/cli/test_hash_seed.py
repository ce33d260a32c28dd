"""The members that `octopii serve` runs hash alike, and so do the commands that replay their logs."""

import contextlib
import json
import os
import signal
import subprocess
import sys
import urllib.request
from pathlib import Path

import pytest

from octopii import BlockingClient, Config, ConfigError
from octopii.cli import early_seed
from octopii.cli.common import load_machine
from octopii.cli.hash_seed import HashSeed, first_seed
from tests.cli.dev_process import Dev
from tests.cli.processes import invoke, octopii
from tests.node.cluster import free_addresses
from tests.support.processes import OCTOPII, TIMEOUT_SECONDS, Server, Servers

PROGRAM = """
import os, signal
from octopii import TypedStateMachine, command, query

with open(f"imports-{os.getpid()}", "a+") as imports:
    imports.write(".")
    imports.flush()
    if imports.tell() == 2 and os.path.exists("terminate"):
        os.kill(os.getpid(), signal.SIGTERM)


class Order(TypedStateMachine, transactional=True):
    letters: str = ""

    @command
    def shuffle(self) -> str:
        self.letters = "".join(set("abcdefghijklmnopqrstuvwxyz"))
        return self.letters

    @query
    def read(self) -> str:
        return self.letters

    @query
    def environment(self) -> list[str]:
        return [name for name in os.environ if name in ("PYTHONHASHSEED", "OCTOPII_RESTARTED")]
"""
MACHINE = ("--state-machine", "order:Order")


@pytest.fixture(autouse=True)
def program(tmp_path, monkeypatch):
    monkeypatch.delenv("PYTHONHASHSEED", raising=False)
    (tmp_path / "order.py").write_text(PROGRAM)
    yield
    sys.modules.pop("order", None)


@pytest.fixture
def server(tmp_path):
    """A single node, which has yet to get its data directory."""
    made = Server(["--bind", "127.0.0.1:0", "--initial-leader", *MACHINE], tmp_path / "log", cwd=tmp_path)
    yield made
    made.close()


def call(directory: Path, method: str, cluster: str):
    with contextlib.chdir(directory), BlockingClient(cluster, timeout=TIMEOUT_SECONDS) as client:
        return client.call(getattr(load_machine("order:Order").__class__, method))


def orders(servers: Servers) -> set[bytes]:
    """Return the state of each member."""
    servers.agree()
    found = set()
    for address in servers.addresses.values():
        with BlockingClient(address, timeout=TIMEOUT_SECONDS) as client:
            found.add(client.query(sys.modules["order"].Order.read.encode(), consistency="stale"))
    return found


def address_of(server: Server) -> str:
    return server.start().split()[4].rstrip(",")


@pytest.mark.integration
@pytest.mark.parametrize("has_list", [False, True])
@pytest.mark.parametrize("share_a_host", [False, True])
def test_members_agree_on_the_order_of_a_set(tmp_path, has_list, share_a_host):
    """They also do when they replay it after a crash. Each process keeps its id, and says once that it listens."""
    servers = Servers(tmp_path, extra=MACHINE, cwd=tmp_path, has_member_list=has_list, has_own_seeds=not share_a_host)
    try:
        servers.start()
        restarts = sum(server.log.count("restarts, to join") for server in servers.servers.values())
        assert restarts == (0 if share_a_host and sys.platform == "linux" else 2)
        call(tmp_path, "shuffle", servers.cluster)
        before = orders(servers)
        assert len(before) == 1
        for server in servers.servers.values():
            assert server.process.poll() is None
            server.process.kill()
            assert server.process.stdout.read() == b""
            server.end(signal.SIGKILL)
        servers.start()
        assert orders(servers) == before
    finally:
        servers.close()


@pytest.mark.integration
def test_the_commands_that_replay_a_log_get_the_state_of_the_node(tmp_path, server):
    """The node that has created the cluster loads its program once, and its children inherit no seed."""
    server.add("--data-dir", "node")
    address = address_of(server)
    letters = call(tmp_path, "shuffle", address)
    assert call(tmp_path, "environment", address) == []
    assert (tmp_path / f"imports-{server.process.pid}").read_text() == "."
    server.end(signal.SIGKILL)
    command = [sys.executable, "-m", "octopii", "state", *MACHINE, "node"]
    assert json.loads(subprocess.check_output(command, cwd=tmp_path)) == {"letters": letters}
    assert octopii("snapshot", "export", "node", "backup", *MACHINE, cwd=tmp_path).returncode == 0
    assert json.loads(invoke("state", *MACHINE, "backup", cwd=tmp_path).stdout) == {"letters": letters}


@pytest.mark.integration
def test_a_restored_cluster_has_a_seed_of_its_own(tmp_path, server):
    """Its first node has that from its first command on."""
    address = address_of(server)
    first = call(tmp_path, "shuffle", address)
    assert invoke("snapshot", "save", tmp_path / "backup", "--cluster", address).returncode == 0
    server.end()
    server.add("--data-dir", "restored", "--restore", "backup")
    second = call(tmp_path, "shuffle", address_of(server))
    server.end(signal.SIGKILL)
    assert first != second == call(tmp_path, "shuffle", address_of(server))


@pytest.mark.integration
def test_a_numeric_seed_takes_precedence(tmp_path, server, monkeypatch):
    """So a node can hash as embedded members do."""
    monkeypatch.setenv("PYTHONHASHSEED", "7")
    expected = subprocess.check_output([sys.executable, "-c", "print(*set('abcdefghijklmnopqrstuvwxyz'), sep='')"])
    assert call(tmp_path, "shuffle", address_of(server)) == expected.decode().strip()


@pytest.mark.integration
@pytest.mark.parametrize("is_terminated", [False, True])
def test_a_node_that_restarts_to_join(tmp_path, server, is_terminated):
    """It keeps the ports that it has chosen. SIGTERM in the middle of the restart ends it in order."""
    arguments = ["--node-id", 2, "--bind", "127.0.0.1:0", "--http", "127.0.0.1:0", *MACHINE]
    joiner = Server(arguments, tmp_path / "joiner.log", cwd=tmp_path)
    if is_terminated:
        (tmp_path / "terminate").touch()
    try:
        cluster, words = address_of(server), joiner.start().replace(",", "").split()
        with BlockingClient(cluster, timeout=TIMEOUT_SECONDS) as client:
            client.add_learner(2, words[4])
        if is_terminated:
            assert joiner.process.wait(TIMEOUT_SECONDS) == 0
        else:
            joiner.wait_for_log("has caught up")
            with urllib.request.urlopen(f"{words[-1]}livez", timeout=TIMEOUT_SECONDS) as response:
                assert response.status == 200
    finally:
        joiner.close()


@pytest.mark.integration
@pytest.mark.parametrize(
    ("start", "reason"),
    [
        ([sys.executable, "-E", "-m", "octopii"], "Python runs with -E or -I"),
        ([OCTOPII], "its settings come from a pipe"),
        ([sys.executable, "-c", "input(); from octopii.cli import main; main()"], ""),
    ],
)
def test_a_process_that_cannot_start_again_serves_with_its_own_seed(tmp_path, start, reason):
    """It says why, unless it is the program of a user, which must not run twice."""
    reader, writer = os.pipe()
    os.write(writer, f"bind_addr = '{free_addresses(1)[0]}'".encode())
    os.close(writer)
    options = ["--config", f"/dev/fd/{reader}"] if "pipe" in reason else ["--bind", "127.0.0.1:0"]
    pipes = dict.fromkeys(("stdin", "stdout", "stderr"), subprocess.PIPE)
    command = [*start, "serve", "--initial-leader", *options]
    with subprocess.Popen(command, cwd=tmp_path, pass_fds=[reader], text=True, **pipes) as process:
        os.close(reader)
        print(file=process.stdin)
        process.stdin.close()
        line = process.stdout.readline()
        process.terminate()
        log = process.stderr.read()
    assert "listens on" in line, log
    assert reason in log if reason else "hash seed" not in log


@pytest.mark.slow
def test_serve_loads_the_node_only_after_its_restart(server, monkeypatch):
    """That holds for a new data directory, and for one from which it has to read the seed."""
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    for starts in (1, 2):
        with BlockingClient(address_of(server), timeout=TIMEOUT_SECONDS) as client:
            client.read_index()
        server.end()
        assert server.log.count(" octopii.config\n") == 2 * starts
        for module in ("typer.main", "octopii.node.driver", "octopii.client.driver", "octopii.replica.apply.applier"):
            assert server.log.count(f" {module}\n") == starts


@pytest.mark.parametrize(
    "options",
    [
        "",
        "--node-id=2 --peer 1=127.0.0.1:1 --peer=3=127.0.0.1:3 --http 127.0.0.1:0",
        "--members 127.0.0.1:1,127.0.0.1:2 --bind 127.0.0.1:2 --insecure-views",
        "--members a.example:1,b.example:1 --advertise b.example:1 --insecure",
        "--bind 0.0.0.0:1 --advertise a.example:1 --tls-ca ca --tls-cert cert --tls-key key --data-dir ~/data",
        "--config node.toml",
        "--config node.toml --data-dir first --data-dir last",
    ],
)
def test_early_restart_reads_the_options_as_serve_does(tmp_path, monkeypatch, options):
    """Otherwise the node would restart twice."""
    found = []

    def match_node(_seed, config, file):
        found.append((config.effective_data_dir, config.members, config.peers, config.bind_addr, config.uses_tls, file))
        raise ConfigError("far enough")

    monkeypatch.chdir(tmp_path)
    (tmp_path / "node.toml").write_text("node_id = 7")
    monkeypatch.setattr(HashSeed, "match_node", match_node)
    monkeypatch.setattr(early_seed, "may_restart", lambda: True)
    monkeypatch.setattr("octopii.cli.serve.server_context", lambda _: None)
    early_seed.maybe_restart_early(options.split())
    invoke("serve", *options.split())
    early, late = found
    assert early == late


@pytest.mark.parametrize(
    "options", ["--bind", "--node-id one", "--peer 2", "--config=", "--insecure=yes", "-", "-=1", "--=1"]
)
def test_early_restart_leaves_bad_options_to_serve(monkeypatch, capsys, options):
    """It neither prints an error nor exits."""
    monkeypatch.setattr(early_seed, "may_restart", lambda: True)
    early_seed.maybe_restart_early(options.split())
    assert capsys.readouterr() == ("", "")


@pytest.mark.parametrize(
    "settings",
    [
        {"members": "127.0.0.1:5001"},
        {"members": "a.example:5001,b.example:5001", "insecure": True},
        {
            "members": "127.0.0.1:5001,127.0.0.1:5002",
            "tls_ca_file": "a",
            "tls_certificate_file": "b",
            "tls_key_file": "c",
        },
    ],
)
def test_first_seed_is_random_unless_several_nodes_share_loopback_without_tls(settings):
    """Other users of a host cannot compute it then."""
    config = Config(**settings)
    assert len({first_seed(config) for _ in range(3)}) > 1


def test_first_seed_on_loopback_does_not_follow_from_the_addresses_alone(tmp_path, monkeypatch):
    """Anyone could guess those. Without a boot id, the seed is random."""
    config = Config(members="127.0.0.1:5001,127.0.0.1:5002")
    boot_id = tmp_path / "boot_id"
    monkeypatch.setattr("octopii.cli.hash_seed._BOOT_ID", boot_id)
    seeds = {first_seed(config), first_seed(config)}
    for text in ("one boot", "the next boot"):
        boot_id.write_text(text)
        seeds |= {first_seed(config), first_seed(config)}
    assert len(seeds) == 4


@pytest.mark.integration
def test_dev_starts_its_node_with_the_seed_of_the_cluster(tmp_path, monkeypatch):
    """So a save costs one start of Python."""
    monkeypatch.setenv("PYTHONPROFILEIMPORTTIME", "1")
    with contextlib.closing(Dev(tmp_path, *MACHINE)) as dev:
        dev.expect("listens on")
        letters = call(tmp_path, "shuffle", dev.bind)
        (tmp_path / "other.py").write_text("")
        dev.expect("listens on")
        assert call(tmp_path, "shuffle", dev.bind) == letters
    output = (tmp_path / "output").read_text()
    assert output.count(" octopii.own_entry\n") == output.count(" octopii.node.driver\n") >= 2


def test_a_command_in_another_program_never_replaces_it(tmp_path, monkeypatch):
    """That holds even if the program has made its arguments look like those of the script."""
    words = ["serve", "--data-dir", str(tmp_path / "node"), "--state-machine", "missing:Class"]
    monkeypatch.setattr(sys, "argv", ["octopii", *words])
    monkeypatch.setattr(os, "execve", lambda *_: pytest.fail("has replaced the process"))
    monkeypatch.setattr("octopii.cli.serve.set_up_logging", lambda _: None)
    assert b"cannot import the module missing" in invoke(*words).stderr
