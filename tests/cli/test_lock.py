"""`octopii kv` and `octopii lock`: the real executable, with real nodes."""

import json
import os
import signal
import subprocess
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from pathlib import Path
from unittest.mock import Mock

import pytest
from typer.testing import CliRunner

from octopii import BlockingClient
from octopii.cli.app import app
from octopii.cli.lock import Program
from octopii.cli.processes import Process, running_processes
from octopii.cli.stop_requests import StopRequests
from octopii.client.api.locks import BlockingLock, default_holder
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from tests.cli.processes import invoke, octopii, one_line, signal_another_thread
from tests.support.linux import require_linux
from tests.support.processes import OCTOPII, Servers, running_cluster

pytestmark = pytest.mark.integration


@pytest.fixture(scope="module")
def servers(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Servers]:
    """Start a node. Each test uses its own keys."""
    with running_cluster(tmp_path_factory.mktemp("cluster"), 1) as servers:
        yield servers


def kv(servers: Servers, command: str, *arguments: object, data: bytes | None = None) -> str:
    """Return the output of a command that succeeds. It runs in this process, which saves most of its time."""
    ran = CliRunner().invoke(app, ["kv", command, "--cluster", servers.cluster, *map(str, arguments)], input=data)
    assert ran.exit_code == 0, ran.stderr
    return ran.stdout_bytes.decode()


def test_keys_are_put_read_and_deleted(servers: Servers) -> None:
    """Values are their bytes alone, and conditions are errors with an exit status of their own."""
    revision = int(kv(servers, "put", "a/1", "x"))
    assert int(kv(servers, "put", "a/2", "-", "--if-revision", 0, data=b"y\x00z")) == revision + 1
    assert kv(servers, "get", "a/1") == "x"
    assert json.loads(kv(servers, "get", "a/2", "--json")) == {"key": "a/2", "revision": revision + 1, "value": "y\0z"}
    assert kv(servers, "range", "a/") == "a/1 x\na/2 y\0z\n"
    conflict = octopii("kv", "put", "--cluster", servers.cluster, "a/1", "z", "--if-revision", revision + 7)
    assert conflict.returncode == 5
    assert f"key 'a/1' has revision {revision}, but" in one_line(conflict)
    kv(servers, "delete", "a/1")
    for command in ("get", "delete"):
        missing = octopii("kv", command, "--cluster", servers.cluster, "a/1")
        assert missing.returncode == 1
        assert one_line(missing) == "octopii: there is no key 'a/1'"


def test_an_export_can_be_imported(servers: Servers) -> None:
    """Values that are not text survive, and a wrong line is named."""
    values = {"b/text": b"caf\xc3\xa9", "b/bytes": bytes(range(256)), "b/empty": b""}
    with BlockingClient(servers.cluster) as client:
        for key, value in values.items():
            client.kv.put(key, value)
        exported = kv(servers, "export", "b/")
        assert [json.loads(line)["key"] for line in exported.splitlines()] == sorted(values)
        for key in values:
            client.kv.delete(key)
        assert kv(servers, "import", data=exported.encode()) == "imported 3 keys\n"
        assert {key: item.value for key, item in client.kv.get_prefix("b/").items()} == values
    wrong = octopii("kv", "import", "--cluster", servers.cluster, data=b'{"key": "b/1", "value": "1"}\nb/2 2\n')
    assert wrong.returncode == 2
    assert "line 2 is not valid JSON" in one_line(wrong)


def lock(servers: Servers, *arguments: object) -> list[str]:
    """The command line that runs a program under a lock."""
    return [str(OCTOPII), "lock", "--cluster", servers.cluster, *map(str, arguments)]


def test_a_program_runs_under_a_lock(servers: Servers, tmp_path: Path) -> None:
    """One at a time: the second one waits, or gives up. The exit status is that of the program."""
    script = f"echo $OCTOPII_TOKEN >> {tmp_path}/tokens; read line; exit 7"
    first = subprocess.Popen(lock(servers, "job", "--", "sh", "-c", script), stdin=subprocess.PIPE)
    while not (tmp_path / "tokens").exists():
        time.sleep(0.01)
    busy = octopii("lock", "--cluster", servers.cluster, "job", "--wait", 0.2, "--", "true")
    assert busy.returncode == 3
    assert "lock 'job' was not free within 0.2 s: it is held by" in one_line(busy)
    second = subprocess.Popen(lock(servers, "job", "--", "sh", "-c", script), stdin=subprocess.PIPE)
    for process in (first, second):
        process.communicate(b"go\n", timeout=30)
        assert process.returncode == 7
    tokens = [int(line) for line in (tmp_path / "tokens").read_text().split()]
    assert len(tokens) == 2
    assert tokens[0] < tokens[1]


def test_signals_reach_the_program_and_the_queue(tmp_path: Path, start_cluster, request: pytest.FixtureRequest) -> None:
    """A program handles SIGTERM itself. A command that waits leaves the queue, so that the next one need not wait."""
    require_linux("/proc")
    servers = start_cluster(1)  # without the keys of other tests
    script = f"trap 'exit 9' TERM; touch {tmp_path}/runs; while true; do sleep 0.05; done"
    holder = subprocess.Popen(lock(servers, "other", "--", "sh", "-c", script), stdin=subprocess.DEVNULL)
    request.addfinalizer(holder.kill)
    while not (tmp_path / "runs").exists():
        time.sleep(0.01)
    waiting = subprocess.Popen(lock(servers, "other", "--ttl", 300, "--", "true"), stdin=subprocess.DEVNULL)
    request.addfinalizer(waiting.kill)
    with BlockingClient(servers.cluster) as client:
        while client.node_status()["store"]["keys"] < 2:  # each place in the queue is a key
            time.sleep(0.01)
    signal_another_thread(waiting.pid, signal.SIGTERM)
    assert waiting.wait(30) == 128 + signal.SIGTERM
    signal_another_thread(holder.pid, signal.SIGTERM)
    assert holder.wait(30) == 9
    ran = octopii("lock", "--cluster", servers.cluster, "other", "--wait", 30, "--", "true")
    assert ran.returncode == 0, ran.stderr  # the one that was ended would have kept its place for 300 s


def test_a_program_that_does_not_exist(servers: Servers) -> None:
    """The error and the exit status are those of a shell, and the lock is free again."""
    ran = octopii("lock", "--cluster", servers.cluster, "third", "--", "no-such-program")
    assert ran.returncode == 127
    assert one_line(ran) == "octopii: no-such-program cannot be started: No such file or directory"


@pytest.mark.parametrize("victim", ["cluster", "command"])
def test_nothing_runs_on_without_the_lock(octopii_cluster: Callable[..., LocalCluster], victim: str) -> None:
    """If the cluster is lost, or `octopii lock` killed, the program ends with its children, which ignore SIGTERM."""
    cluster = octopii_cluster(KvStateMachine, nodes=1, election_timeout=0.2, heartbeat_interval=0.04)
    script = "trap '' TERM; echo runs; (sleep 8; echo still runs); true"
    command = [str(OCTOPII), "lock", "--cluster", cluster.addresses[1], "--ttl", "2", "job", "--", "sh", "-c", script]
    with subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, start_new_session=True) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"runs\n"
        if victim == "cluster":
            cluster.pause(1)
        else:
            holder.kill()
        output, errors = holder.communicate(timeout=30)  # until the last process has closed the pipe
    assert output == b""
    if victim == "cluster":
        assert holder.returncode == 1
        assert b"the program was ended" in errors


def test_the_default_ttl_fits_a_slow_cluster(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """Its minimum is above 15 s."""
    cluster = octopii_cluster(KvStateMachine, nodes=1, election_timeout=2.0)
    ran = octopii("lock", "--cluster", cluster.addresses[1], "job", "--", "true")
    assert ran.returncode == 0, ran.stderr


def start_script(command: list[str]) -> "subprocess.Popen[bytes]":
    """Start a command without a terminal, and wait for its first line. Its input and output are pipes."""
    process = subprocess.Popen(command, stdin=subprocess.PIPE, stdout=subprocess.PIPE, start_new_session=True)
    assert process.stdout is not None
    assert process.stdout.readline() == b"runs\n"
    return process


def test_a_signal_that_is_ignored_stays_so(servers: Servers) -> None:
    """Under `nohup`, neither the command nor its program ends at a logout."""
    script = "echo runs; read line; kill -s HUP $$; echo finished"
    with start_script(["nohup", *lock(servers, "nohup", "--", "sh", "-c", script)]) as holder:
        holder.send_signal(signal.SIGHUP)
        assert holder.communicate(b"\n", timeout=30)[0] == b"finished\n"
    assert holder.returncode == 0


CLEANS_UP = "trap 'echo cleans; read line; echo finished; exit' TERM; echo runs; while :; do sleep 0.05; done"


@pytest.mark.parametrize(
    ("script", "status"),
    [
        ('sh -c "$0"; true', 128 + signal.SIGTERM),
        ('trap "exit 9" TERM; exec 3<&0; sh -c "$0" <&3 & wait', 9),
    ],
)
def test_children_clean_up_under_the_lock(servers: Servers, script: str, status: int) -> None:
    """The script has ended at SIGTERM. Its child is not killed, and the lock is free only when that has ended."""
    with start_script(lock(servers, "clean-up", "--", "sh", "-c", script, CLEANS_UP)) as holder:
        holder.terminate()
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"cleans\n"
        busy = invoke("lock", "--cluster", servers.cluster, "clean-up", "--wait", 0.3, "--", "true")
        assert holder.communicate(b"\n", timeout=30)[0] == b"finished\n"
    assert (busy.returncode, holder.returncode) == (3, status)


def test_the_copy_of_a_signal_does_not_reach_the_program(monkeypatch):
    """A launcher passes on the signal that this command has got too. It would cut off the program's cleanup."""
    sent, clock = [], Mock(**{"monotonic.return_value": 0.0})
    monkeypatch.setattr("octopii.cli.stop_requests.time", clock)
    monkeypatch.setattr("octopii.cli.lock._is_in_foreground", lambda: False)
    program = Program(["true"], dict(os.environ), StopRequests())
    monkeypatch.setattr(program, "signal_all", sent.append)
    for now, number in ((0.0, signal.SIGINT), (0.1, signal.SIGINT), (0.2, signal.SIGTERM), (1.5, signal.SIGINT)):
        clock.monotonic.return_value = now
        program.forward(number)
    program.process.wait()
    program.close(kill_children=False)
    assert sent == [signal.SIGINT, signal.SIGTERM, signal.SIGINT]


def test_children_of_a_killed_program_are_asked_to_end(servers: Servers) -> None:
    """The signal has not come through the command, so they have not got it."""
    script = 'exec 3<&0; sh -c "$0" <&3 & wait'
    child = CLEANS_UP.replace("echo runs;", "echo runs; kill -s KILL $PPID;")
    with start_script(lock(servers, "killed", "--", "sh", "-c", script, child)) as holder:
        assert holder.stdout is not None
        assert holder.stdout.readline() == b"cleans\n"
        assert holder.communicate(b"\n", timeout=30)[0] == b"finished\n"
    assert holder.returncode == 128 + signal.SIGKILL


@pytest.mark.parametrize("platform", ["linux", "darwin"])
def test_a_zombie_is_not_running(monkeypatch: pytest.MonkeyPatch, platform: str) -> None:
    """The lock would be kept for ever where nobody removes zombies. Without /proc, `ps` gives the same result."""
    if not Path("/proc/self" if platform == "linux" else "/bin/ps").exists():
        pytest.skip("this host lacks that source")
    with subprocess.Popen(["cat"], stdin=subprocess.PIPE, process_group=0) as child:
        monkeypatch.setattr("sys.platform", platform)
        assert running_processes({child.pid}) == [Process(child.pid, os.getpid(), child.pid)]
        child.kill()
        while running_processes({child.pid}):
            time.sleep(0.01)


def test_locks_are_listed_with_holders_and_waiters(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """Every kind is listed. The table names the first waiters in one line, and JSON has all in their order."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    client, me, command = cluster.client, default_holder(), ("locks", "--cluster", cluster.addresses[1])
    client.kv.put("a", "1")
    assert json.loads(invoke(*command, "--json").stdout) == []

    def wait() -> int:
        with client.lock("report") as waited:
            return waited.token

    with ThreadPoolExecutor(7) as pool, ExitStack() as stack:
        token = stack.enter_context(client.lock("report")).token
        for _ in range(2):
            stack.enter_context(client.semaphore("api", limit=3))
        stack.enter_context(BlockingLock(client, "election", "a\nb", limit=1, ttl=None, timeout=0, holder="\x1b[2J"))
        waiters = [pool.submit(wait) for _ in range(7)]
        while len(cluster.leader.list_locks()[1].waiters) < len(waiters):
            time.sleep(0.01)
        table, listed = invoke(*command).stdout.decode(), json.loads(invoke(*command, "--json").stdout)
    assert [" ".join(line.split()) for line in table.splitlines()] == [
        "kind name limit holders waiters",
        r"election a\nb 1 \x1b[2J -",
        f"lock report 1 {me} {', '.join([me] * 5)} and 2 more",
        f"semaphore api 3 {me}, {me} -",
    ]
    assert listed[1] == {
        "kind": "lock",
        "name": "report",
        "limit": 1,
        "holders": [{"name": me, "token": token}],
        "waiters": [{"name": me, "token": each} for each in sorted(waiter.result() for waiter in waiters)],
    }
