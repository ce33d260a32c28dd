"""`octopii serve`, with the real executable: start, shutdown, and one line for each error."""

import contextlib
import json
import signal
import socket
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from octopii.version import __version__
from tests.cli.processes import invoke, octopii, one_line
from tests.http.requests import request
from tests.node.cluster import free_addresses
from tests.support.processes import Server
from tests.support.sampling import sample
from tests.support.waiting import wait_long

pytestmark = pytest.mark.integration


@pytest.fixture
def address() -> str:
    """Return a free address."""
    return free_addresses(1)[0]


@pytest.fixture
def server(tmp_path: Path, address: str) -> Iterator[Server]:
    """Start a single node that creates its own cluster."""
    arguments = ["--bind", address, "--data-dir", tmp_path / "node", "--initial-leader", "--log-format", "json"]
    server = Server(arguments, tmp_path / "node.log")
    yield server
    server.close()


def refused(*arguments: object, code: int = 2, cwd: Path | None = None) -> str:
    """Run `serve`, which must exit at once with this status, and return the line that it prints."""
    ran = octopii("serve", *arguments, cwd=cwd)
    assert ran.returncode == code, ran.stderr
    return one_line(ran)


def test_a_node_says_that_it_listens_and_ends_in_order(server: Server, address: str) -> None:
    """A node prints one line when it listens. After SIGTERM it exits with 0 and logs no error."""
    assert server.start() == f"node 1 listens on {address}\n"
    assert server.end(signal.SIGTERM) == 0
    assert not [line for line in server.log.splitlines() if json.loads(line)["level"] in ("error", "critical")]


@pytest.mark.parametrize("loggers", [{}, {"octopii": {"level": "INFO"}}], ids=str)
def test_a_module_that_sets_up_logging_does_not_silence_the_node(
    tmp_path: Path, address: str, loggers: dict[str, Any]
) -> None:
    """`dictConfig` disables the loggers that it does not name, and takes the handlers from those that it names."""
    (tmp_path / "site_state.py").write_text(
        "import logging.config\nfrom octopii import TypedStateMachine, command\n"
        f"logging.config.dictConfig({{'version': 1, 'loggers': {loggers}}})\n"
        "class State(TypedStateMachine, transactional=False):\n    @command\n    def ping(self) -> None: ...\n"
    )
    arguments = ["--bind", address, "--data-dir", "node", "--initial-leader", "--state-machine", "site_state:State"]
    server = Server(arguments, tmp_path / "node.log", cwd=tmp_path)
    with contextlib.closing(server):
        server.start()
        assert server.end() == 0
    assert server.log.count("INFO node 1: has stopped") == 1


def test_ctrl_c_ends_a_node_in_order(server: Server) -> None:
    """SIGINT has the same effect as SIGTERM."""
    server.start()
    assert server.end(signal.SIGINT) == 0


def test_the_log_is_one_json_object_a_line(server: Server) -> None:
    """With `--log-format json`, every line has time, level, logger, message and node. Start and stop are logged."""
    server.start()
    server.wait_for_log("has caught up")
    server.wait_for_log("as the active program")
    server.end()
    records = [json.loads(line) for line in server.log.splitlines()]
    assert all(record.keys() == {"time", "level", "logger", "message", "node"} for record in records)
    said = [record["message"] for record in records]
    assert said[0].startswith("node 1: has no TLS, so everyone on this host is an administrator")
    assert said[1].startswith(f"node 1: starts: octopii {__version__}, Python ")
    after_signal = said[said.index("node 1: received SIGTERM and stops") + 1 :]
    assert [text.partition(" of ")[0] for text in after_signal] == ["node 1: took a snapshot", "node 1: has stopped"]


def test_a_node_that_was_killed_starts_again(server: Server, address: str) -> None:
    """After SIGKILL, the same command starts the node with all acknowledged data, and ignores `--initial-leader`."""
    server.start()
    assert octopii("propose", "--cluster", address, "SET a 1").stdout == b"OK"
    server.end(signal.SIGKILL)
    server.start()
    assert octopii("query", "--cluster", address, "GET a").stdout == b"1"


def test_a_port_in_use_is_named(tmp_path: Path) -> None:
    """The exit status is 8, and the error names the address and the remedy."""
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        text = refused("--bind", address, "--data-dir", tmp_path / "node", code=8)
    assert address in text
    assert "in use" in text
    assert "--bind" in text


def test_an_address_of_another_machine_is_named(tmp_path: Path) -> None:
    """If the address does not belong to this host, the exit status is 8."""
    text = refused("--bind", "192.0.2.1:5001", "--insecure", "--data-dir", tmp_path / "node", code=8)
    assert "192.0.2.1:5001" in text


def test_a_locked_directory_is_named(server: Server, tmp_path: Path) -> None:
    """A second node in the same directory exits with 9 and names the directory."""
    server.start()
    text = refused("--bind", free_addresses(1)[0], "--data-dir", tmp_path / "node", code=9)
    assert str(tmp_path / "node") in text
    assert "--data-dir" in text


def test_another_node_s_directory_is_refused(server: Server, tmp_path: Path) -> None:
    """A data directory belongs to one node id."""
    server.start()
    server.end()
    text = refused("--node-id", 2, "--bind", free_addresses(1)[0], "--data-dir", tmp_path / "node")
    assert "belongs to node 1" in text


def test_a_corrupt_log_is_refused(server: Server, address: str, tmp_path: Path) -> None:
    """If an entry is corrupt, the node does not start. The exit status is 7, and the error names the file."""
    server.start()
    for number in range(2):
        octopii("propose", "--cluster", address, f"SET key-{number} {'x' * 100}")
    octopii("propose", "--cluster", address, "SET last 1")  # a corrupt entry at the very end would be a torn write
    server.end(signal.SIGKILL)  # after a clean stop, its snapshot would make up for the entry
    needle = b"SET key-0"
    (file,) = [path for path in (tmp_path / "node").rglob("*") if path.is_file() and needle in path.read_bytes()]
    data = bytearray(file.read_bytes())
    data[data.index(needle)] ^= 1
    file.write_bytes(data)
    text = refused("--bind", address, "--data-dir", tmp_path / "node", code=7)
    assert str(file) in text


def test_the_snapshot_of_a_clean_stop_makes_up_for_a_corrupt_log(server: Server, address: str, tmp_path: Path) -> None:
    """The node starts with all its data, and says what it has found."""
    server.start()
    invoke("propose", "--cluster", address, "SET needle 1")
    server.end()
    for path in (tmp_path / "node").glob("*.wal"):
        path.write_bytes(path.read_bytes().replace(b"SET needle", b"SET noodle"))
    server.start()
    assert invoke("query", "--cluster", address, "GET needle").stdout == b"1"
    assert "corrupt, but its snapshot has them" in server.log


WRONG_SETTINGS = {
    "bind_addr": ["--bind", "nonsense"],
    "65535": ["--bind", "127.0.0.1:99999"],
    "insecure": ["--bind", "0.0.0.0:5001"],
    "ID=HOST:PORT": ["--peer", "2"],
    "twice": ["--peer", "2=127.0.0.1:5002", "--peer", "2=127.0.0.1:5003"],
    "other nodes only": ["--peer", "1=127.0.0.1:5002"],
    "peers": ["--peer", "2=nonsense"],
    "all three files": ["--tls-ca", "ca.pem"],
    "ca.pem": ["--tls-ca", "ca.pem", "--tls-cert", "no.pem", "--tls-key", "no.key"],
    "package.module:Class": ["--state-machine", "nonsense"],
    "no.such.module": ["--state-machine", "no.such.module:Machine"],
    "has no Nothing": ["--state-machine", "octopii.machines:Nothing"],
    "a subclass of octopii.StateMachine": ["--state-machine", "octopii.config:Config"],
    "missing.toml": ["--config", "missing.toml"],
}
"""Words of the error for some wrong arguments."""


@pytest.mark.parametrize(
    "words", sample(WRONG_SETTINGS, "bind_addr", integration=["ID=HOST:PORT", "all three files", "missing.toml"])
)
def test_a_wrong_setting_is_one_line(tmp_path: Path, words: str) -> None:
    """The exit status is 2, one line names the error, and no directory is created."""
    text = refused("--data-dir", tmp_path / "node", *WRONG_SETTINGS[words], cwd=tmp_path)
    assert words in text
    assert list(tmp_path.iterdir()) == []


def test_a_module_that_raises_is_one_line(tmp_path: Path) -> None:
    """The error of a module or a constructor is printed with its type, and no directory is created."""
    (tmp_path / "broken.py").write_text("1/0\n")
    (tmp_path / "abstract.py").write_text("from octopii import StateMachine\nclass Machine(StateMachine): pass\n")
    assert "ZeroDivisionError" in refused("--state-machine", "broken:Machine", cwd=tmp_path)
    assert "TypeError" in refused("--state-machine", "abstract:Machine", cwd=tmp_path)
    (tmp_path / "coroutine.py").write_text(
        "from octopii.machines import KvStateMachine\n"
        "class Machine(KvStateMachine):\n    async def apply(self, command): return command\n"
    )
    assert "--state-machine coroutine:Machine: Machine.apply is async" in refused(
        "--state-machine", "coroutine:Machine", cwd=tmp_path
    )


def test_an_unknown_setting_names_the_nearest(tmp_path: Path) -> None:
    """The error for an unknown setting in the TOML file names the most similar one."""
    (tmp_path / "node.toml").write_text("election_timout = 2.0\n")
    text = refused("--config", "node.toml", cwd=tmp_path)
    assert "'election_timout'" in text
    assert "'election_timeout'" in text


def status_of(address: str) -> dict[str, Any]:
    """Return the status of the node at this address."""
    (node,) = [
        node
        for node in json.loads(octopii("status", "--cluster", address, "--json").stdout)["nodes"]
        if node["address"] == address
    ]
    assert isinstance(node, dict)
    return node


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        ([], "it is waiting for the node that is started with --initial-leader"),
        (["--initial-leader"], "it is waiting for node 2 at 127.0.0.1:"),
    ],
)
def test_a_node_without_a_cluster_says_what_it_waits_for(
    tmp_path: Path, address: str, arguments: list[str], words: str
) -> None:
    """The log output and `status` say that `--initial-leader` or a peer is missing."""
    others = free_addresses(2)
    (tmp_path / "node.toml").write_text("election_timeout = 0.2\nheartbeat_interval = 0.05\n")
    peers = ["--peer", f"2={others[0]}", "--peer", f"3={others[1]}"]
    command = [
        "--config",
        tmp_path / "node.toml",
        "--bind",
        address,
        "--data-dir",
        tmp_path / "node",
        *peers,
        *arguments,
    ]
    server = Server(command, tmp_path / "node.log")
    try:
        server.start()
        server.wait_for_log(words)
        assert words in status_of(address)["warnings"]["waiting"]
    finally:
        server.close()


def test_a_founder_of_a_cluster_that_is_there_ends(tmp_path: Path) -> None:
    """With `--initial-leader` and an empty directory, a node exits with 6 if a peer already belongs to a cluster."""
    first, second = free_addresses(2)
    member = Server(
        ["--node-id", 1, "--bind", first, "--data-dir", tmp_path / "node-1", "--initial-leader"], tmp_path / "1.log"
    )
    try:
        member.start()
        assert octopii("propose", "--cluster", first, "SET a 1").stdout == b"OK"
        arguments = ["--node-id", 2, "--bind", second, "--peer", f"1={first}", "--data-dir", tmp_path / "node-2"]
        ran = octopii("serve", *arguments, "--initial-leader")
        assert ran.returncode == 6, ran.stderr
        (line,) = [line for line in ran.stderr.decode().splitlines() if line.startswith("octopii: ")]
        assert "node 2 cannot join the cluster" in line
        assert "cluster" in line
    finally:
        member.close()


STUCK = """
import sys, threading, time
from octopii.machines import KvStateMachine

class Stuck(KvStateMachine):
    def apply(self, command):
        print("apply hangs", file=sys.stderr, flush=True)
        time.sleep(1000)

def join(thread, timeout=None, join=threading.Thread.join):
    if thread.name == "shutdown":
        with open("waits", "a") as waits:
            print(timeout, file=waits)
    join(thread, timeout)

threading.Thread.join = join
"""
"""A state machine that hangs. The file `waits` gets the timeout of each wait for the shutdown."""


def test_a_node_that_does_not_end_is_ended(tmp_path: Path, start_cluster) -> None:
    """If `apply` hangs after SIGTERM, the process exits with 10 after the documented time."""
    (tmp_path / "node.toml").write_text("stop_timeout = 1")
    (tmp_path / "stuck.py").write_text(STUCK)
    servers = start_cluster(1, extra=("--state-machine", "stuck:Stuck", "--config", "node.toml"), cwd=tmp_path)
    server = servers.servers[1]

    def hangs() -> bool:
        assert server.process.poll() is None, server.log
        invoke("propose", "--cluster", servers.cluster, "--timeout", 0.5, "SET a 1")
        return "apply hangs" in server.log

    wait_long(hangs, "the command has reached the state machine")
    assert server.end(signal.SIGTERM) == 10
    assert sum(map(float, (tmp_path / "waits").read_text().split())) == 6
    assert "did not shut down within 6 s" in server.log


def test_the_version_is_told() -> None:
    """`--version` prints name and version."""
    assert octopii("--version").stdout.decode() == f"octopii {__version__}\n"
    ran = subprocess.run([sys.executable, "-m", "octopii", "--version"], capture_output=True, text=True, check=True)
    assert ran.stdout == f"octopii {__version__}\n"


def test_options_win_over_the_file(tmp_path: Path, address: str) -> None:
    """Options override the settings file."""
    (tmp_path / "node.toml").write_text(f'node_id = 7\nbind_addr = "nonsense"\ndata_dir = "{tmp_path}/seven"\n')
    server = Server(["--config", tmp_path / "node.toml", "--bind", address], tmp_path / "node.log")
    try:
        assert server.start() == f"node 7 listens on {address}\n"
    finally:
        server.close()
    assert (tmp_path / "seven").is_dir()


def test_a_machine_beside_the_command_is_found(tmp_path: Path, address: str) -> None:
    """`--state-machine` also finds modules in the current directory."""
    (tmp_path / "mine.py").write_text(
        "from octopii import StateMachine\n"
        "class Echo(StateMachine):\n"
        "    def apply(self, command): return command[::-1]\n"
        "    def snapshot(self): return b''\n"
        "    def restore(self, data): pass\n"
    )
    arguments = ["--state-machine", "mine:Echo", "--bind", address, "--data-dir", tmp_path / "node", "--initial-leader"]
    server = Server(arguments, tmp_path / "node.log", cwd=tmp_path)
    try:
        server.start()
        assert octopii("propose", "--cluster", address, "abc").stdout == b"cba"
    finally:
        server.close()


@pytest.mark.heavy
def test_what_a_replica_does_that_differs_is_chosen_at_the_start(tmp_path: Path, address: str) -> None:
    """`--on-divergence` accepts "halt", the default, and "resync", and `status` shows the value."""
    for option in ("resync", None):
        chosen = ["--on-divergence", option] if option is not None else []
        arguments = ["--bind", address, "--data-dir", tmp_path / "node", "--initial-leader", *chosen]
        server = Server(arguments, tmp_path / "node.log")
        try:
            server.start()
            (node,) = json.loads(octopii("status", "--json", "--cluster", address).stdout)["nodes"]
            assert node["digest"]["on_divergence"] == (option or "halt")
        finally:
            server.close()
    ran = octopii("serve", "--bind", address, "--on-divergence", "never")
    assert ran.returncode == 2
    assert b"resync" in ran.stderr


def test_a_module_that_fails_is_told_with_its_line(tmp_path: Path) -> None:
    """If a module raises an error, the message has the line in it, and does not say that the module is missing."""
    (tmp_path / "half_done.py").write_text("import octopii\n\nx = 1 / 0\n", encoding="utf-8")
    for name, words in (
        ("half_done:Machine", f"ZeroDivisionError: division by zero ({tmp_path / 'half_done.py'}:3)"),
        ("not_there:Machine", "it has to be installed or in the current directory"),
    ):
        ran = octopii("serve", "--bind", "127.0.0.1:0", "--state-machine", name, cwd=tmp_path)
        assert ran.returncode == 2
        assert words in one_line(ran)


# --- the HTTP server ----------------------------------------------------------------------------------------------


def test_a_node_serves_http_beside_its_own_port(server: Server) -> None:
    """With `--http`, the line on standard output has the address of the status page, and the probes work."""
    server.add("--http", "127.0.0.1:0")
    url = server.start().strip().rpartition(" ")[2]
    assert request(url, "/livez").status == 200
    assert server.end(signal.SIGTERM) == 0


def test_wrong_http_addresses_are_refused(tmp_path: Path, address: str) -> None:
    """An address in use, an invalid one, and one that others can reach without TLS each get one line and a remedy."""
    assert "--http: an address has to be" in refused("--http", "8001", cwd=tmp_path)
    assert "set the three TLS files" in refused("--http", "0.0.0.0:0", cwd=tmp_path)
    with socket.create_server(("127.0.0.1", 0)) as taken:
        port = taken.getsockname()[1]
        line = refused("--bind", address, "--http", f"127.0.0.1:{port}", code=8, cwd=tmp_path)
    assert line == f"octopii: cannot listen on 127.0.0.1:{port}: it is in use by another process; choose another --http"
    assert list(tmp_path.iterdir()) == []


def test_a_missing_extra_is_named(tmp_path: Path) -> None:
    """Without the packages of the extra, `--http` says how to install them."""
    (tmp_path / "httptools.py").write_text("raise ModuleNotFoundError(name='httptools')")
    ran = octopii("serve", "--http", "127.0.0.1:0", cwd=tmp_path, environment={"PYTHONPATH": str(tmp_path)})
    assert ran.returncode == 2
    assert one_line(ran).endswith("httptools, which is not installed; run: pip install 'octopii[http]'")
