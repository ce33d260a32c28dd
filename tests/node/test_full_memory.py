"""A node measures its memory, knows the limits of its system, and accepts writes again after deletes."""

import asyncio
import itertools
import resource
import sys
import time

import pytest

from octopii import BlockingClient, Client, Config, ConfigError, MemoryFull, NodeHalted
from octopii.http import HttpServer
from octopii.machines import KvStateMachine
from octopii.node import process_memory
from octopii.node.process_memory import MemoryGauge
from octopii.node.system_memory import SystemMemory
from octopii.replica.core.usage import MemoryUsage
from octopii.sql import SqliteStateMachine, connect
from tests.http.requests import request
from tests.node.cluster import free_addresses
from tests.support.processes import Server
from tests.support.waiting import wait_until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="memory is only measured on Linux")

MIB = 1 << 20
HOST = {"proc/meminfo": "MemTotal: 9000000 kB\nMemAvailable: 8192 kB\nHugePages_Total: 0\n"}
VERSION_2 = {
    "proc/self/cgroup": "0::/pod/node\n",
    "proc/self/mountinfo": "1 0 0:1 / /proc rw - proc proc rw\n2 0 0:2 / /cg rw shared:4 - cgroup2 cgroup2 rw\n",
    "cg/pod/node/memory.max": "max\n",
    "cg/pod/memory.max": "1000\n",
    "cg/pod/memory.stat": "anon 300\nfile 650\nshmem 50\n",
}
VERSION_1 = {
    "proc/self/cgroup": "5:cpu:/other\n4:memory:/docker/a\n0::/\n",
    "proc/self/mountinfo": "2 0 0:2 /docker/a /cg/memory rw - cgroup cgroup rw,memory\n",
    "cg/memory/memory.limit_in_bytes": "1000\n",
    "cg/memory/memory.stat": "rss 1\ntotal_cache 600\ntotal_rss 400\n",
}


@pytest.mark.parametrize(
    ("files", "room"),
    [
        (HOST | VERSION_2, (650, "its cgroup")),
        (HOST | VERSION_1, (600, "its cgroup")),
        (HOST | VERSION_1 | {"cg/memory/memory.limit_in_bytes": "9223372036854771712\n"}, (8 * MIB, "its host")),
        (HOST | VERSION_2 | {"proc/self/mountinfo": "odd\n"}, (8 * MIB, "its host")),
        ({}, None),
    ],
)
def test_the_tightest_limit_of_the_system_counts(tmp_path, monkeypatch, files, room):
    """The limit of a parent cgroup counts too, and the page cache does not. So does a limit on the address space."""
    for name, text in files.items():
        (tmp_path / name).parent.mkdir(parents=True, exist_ok=True)
        (tmp_path / name).write_text(text)
    monkeypatch.setattr(resource, "getrlimit", lambda _: (resource.RLIM_INFINITY,) * 2)
    assert SystemMemory(tmp_path).room(90) == room
    monkeypatch.setattr(resource, "getrlimit", lambda _: (100, 200))
    assert SystemMemory(tmp_path).room(90) == (10, "its address space (ulimit -v)")


def test_freed_memory_counts_until_the_process_outgrows_it(monkeypatch):
    """The numbers are MiB: resident, from `malloc`, and Python's blocks, which have 100 bytes on average."""
    gauge, clock = MemoryGauge(200 * MIB), itertools.count(step=1000)
    monkeypatch.setattr(SystemMemory, "room", lambda *_: None)

    def used(resident, malloc, blocks):
        monkeypatch.setattr(process_memory, "_read_sizes", lambda: (0, resident * MIB))
        monkeypatch.setattr(process_memory, "_malloc_bytes", lambda: malloc * MIB)
        monkeypatch.setattr(sys, "getallocatedblocks", lambda: blocks * MIB // 100)
        return round(gauge.read(next(clock)).used / MIB)

    assert [used(150, 75, 75), used(200, 100, 100)] == [150, 200]
    assert [used(200, 70, 100), used(200, 70, 60), used(200, 100, 90)] == [170, 130, 190]
    assert [used(215, 70, 60), used(225, 70, 60), used(225, 40, 60)] == [130, 225, 195]
    assert used(100, 40, 60) == 100


def test_memory_that_the_application_has_freed_before_does_not_count(monkeypatch):
    """The gauge has not seen it being freed, and no delete in the cluster would end a refusal for it."""
    resident = [230 * MIB]
    monkeypatch.setattr(process_memory, "_read_sizes", lambda: (0, resident[-1]))
    monkeypatch.setattr(process_memory, "_malloc_bytes", lambda: 20 * MIB)
    monkeypatch.setattr(process_memory, "release_free_memory", lambda: resident.append(50 * MIB))
    assert MemoryGauge(150 * MIB).read(0.0).used == 50 * MIB


def test_a_growing_process_is_watched_closely(monkeypatch):
    """It could pass from 80 % to the end between two ordinary readings, and the limit may have changed."""
    gauge = MemoryGauge(0)

    def read(now, resident, room):
        monkeypatch.setattr(process_memory, "_read_sizes", lambda: (0, resident * MIB))
        monkeypatch.setattr(SystemMemory, "room", lambda *_: (room * MIB, "its cgroup"))
        return gauge.read(now).system_limit // MIB, gauge.next_reading - now

    assert [read(0, 100, 900), read(1, 100, 500), read(2, 110, 490), read(13, 110, 20)] == [
        (1000, 0), (1000, 1), (600, 0), (130, 0)
    ]  # fmt: skip


def test_a_max_memory_that_cannot_work_is_refused(monkeypatch):
    """It is too small for an empty node, or the system does not tell the memory."""
    with pytest.raises(ConfigError, match="at least 128 MiB"):
        Config(max_memory="100MiB")
    monkeypatch.setattr(process_memory, "_STATM", "/proc/self/nothing")
    assert MemoryGauge(0).read(0.0) == MemoryUsage()
    with pytest.raises(ConfigError, match="needs Linux"):
        MemoryGauge(128 * MIB)


def fill_memory(node, monkeypatch):
    """Let a node measure that it has reached its `max_memory`."""
    full = node.status["memory"]["max_memory"]
    monkeypatch.setattr(MemoryGauge, "read", lambda *_: MemoryUsage(full, full))
    wait_until(lambda: "memory" in node.status["warnings"])


def test_concurrent_deletes_pass_between_refused_writes(octopii_cluster, monkeypatch):
    """The client has made one call of them. Over HTTP, the refusal is 507."""
    cluster = octopii_cluster(KvStateMachine, nodes=1, max_memory="1024GiB")
    fill_memory(cluster.leader, monkeypatch)

    async def send():
        async with Client(cluster.addresses[1]) as client:
            calls = [client.propose(command) for command in [b"SET a 1", b"DELETE a"] * 4]
            return await asyncio.gather(*calls, return_exceptions=True)

    assert [type(result) for result in asyncio.run(send())] == [MemoryFull, bytes] * 4
    with HttpServer(cluster.leader, port=0) as server:
        assert request(server.url, "/v1/kv/a", method="PUT", body=b"1").status == 507
    assert cluster.leader.status["limits"]["connections"]["max"] > 0


def test_sql_deletes_in_a_full_cluster(octopii_cluster, monkeypatch):
    """A transaction needs the turn for that, which is a lock."""
    cluster = octopii_cluster(SqliteStateMachine, nodes=1, max_memory="1024GiB")
    with connect(cluster.client) as connection:
        connection.executescript("CREATE TABLE t (a); INSERT INTO t VALUES (1), (2)")
    fill_memory(cluster.leader, monkeypatch)
    with pytest.raises(Exception, match="max_memory"), connection:
        connection.execute("INSERT INTO t VALUES (3)")
    with connection:
        connection.execute("DELETE FROM t WHERE a = 1")
    assert connection.execute("SELECT a FROM t").fetchall() == [(2,)]
    with connection:
        connection.execute("DROP TABLE t")
    connection.close()


@pytest.mark.slow
def test_a_halted_node_does_not_hold_its_own_calls(octopii_cluster):
    """It has run out of memory alone. Without a timeout, only the refusal can end these calls."""

    class Fragile(KvStateMachine):
        def apply(self, command):
            if self is machines[2]:
                raise MemoryError
            return super().apply(command)

    machines = []
    cluster = octopii_cluster(lambda: machines.append(Fragile()) or machines[-1])
    cluster.client.propose(b"SET a 1")
    wait_until(lambda: any(node.status["failure"] for node in cluster.nodes.values()))
    (halted,) = (node for node in cluster.nodes.values() if node.status["failure"])
    for call in (halted.propose, halted.query):
        with pytest.raises(NodeHalted, match="has stopped applying"):
            call(b"GET a", timeout=float("inf"))
    with HttpServer(halted, port=0) as server:
        for method, body in (("PUT", b"1"), ("GET", None)):
            response = request(server.url, "/v1/kv/a?timeout=60", method=method, body=body)
            assert (response.status, b"has stopped applying" in response.body) == (503, True)
            assert b'"retryable":false,"error":"ShuttingDown","reason":"NodeHalted"' in response.body


@pytest.mark.integration
@pytest.mark.parametrize(("value_bytes", "for_store"), [(300, False), (3000, False), (400_000, True)])
def test_deleting_every_other_value_ends_the_refusal(tmp_path, value_bytes, for_store):
    """Small values then leave no page free, so the process keeps its size, and has to use the gaps."""
    (address,) = free_addresses(1)
    (tmp_path / "node.toml").write_text('max_memory = "128MiB"\nfsync_schedule = "no-fsync"')
    arguments = ["--bind", address, "--data-dir", tmp_path / "node", "--initial-leader"]
    server, step = Server([*arguments, "--config", tmp_path / "node.toml"], tmp_path / "log"), 400_000 // value_bytes

    def write(numbers, value):
        if not for_store:
            verb = b"SET" if value else b"DELETE"
            client.propose_batch([b"%b %d %b" % (verb, n, value) if value else b"%b %d" % (verb, n) for n in numbers])
            return
        for number in numbers:
            client.kv.put(f"{number}", value) if value else client.kv.delete(f"{number}")

    def fill(first):
        for start in range(first, first + 1000 * step, step):
            try:
                write(range(start, start + step), bytes(value_bytes))
            except MemoryFull:
                time.sleep(0.5)  # the cache of entries may still make room
                if "memory" in client.node_status()["warnings"]:
                    return start
        raise AssertionError("400 MB were accepted")

    try:
        server.start()
        with BlockingClient(address) as client:
            stored = fill(0)
            assert stored * value_bytes > 20 * MIB
            for start in range(0, stored, 2000):
                write(range(start, min(stored, start + 2000), 2), b"")
            wait_until(lambda: "memory" not in client.node_status()["warnings"])
            assert fill(stored) - stored > stored / 8
            assert client.node_status()["memory"]["resident"] < 192 * MIB
    finally:
        server.close()
