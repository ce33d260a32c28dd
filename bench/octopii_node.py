"""A node in its own process: `python -m bench.octopii_node ID DIRECTORY ADDRESSES OPTIONS`.

`ADDRESSES` are the comma-separated addresses of nodes 1, 2, and so on. `OPTIONS` is a JSON object. Each line on
standard input is a JSON object too: `do` is the name of a method of `Measured`, and the other keys are its arguments.
The result is one line on standard output.
"""

import asyncio
import json
import sys
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass
from typing import Any

import uvloop

from bench.measure import latencies_as_result, resident_bytes
from octopii import Config, ConsistencyName, NoFsync, OctopiiNode, SyncEach, TypedStateMachine, command
from octopii.machines import KvStateMachine
from octopii.raft.log import RaftLog

ELECTION_SECONDS = 0.5

Result = dict[str, Any]


@dataclass
class Record:
    key: bytes
    value: bytes


class TypedKv(TypedStateMachine, transactional=True):
    """Does what SET does in `KvStateMachine`, in three ways."""

    values: dict[bytes, bytes]
    records: dict[bytes, Record]

    @command
    def change(self, key: bytes, value: bytes) -> bytes:
        if key in self.records:
            self.records[key].value = value
        else:
            self.records[key] = Record(key, value)
        return b"OK"

    @command
    def store(self, key: bytes, value: bytes) -> bytes:
        self.records[key] = Record(key, value)
        return b"OK"

    @command
    def set(self, key: bytes, value: bytes) -> bytes:
        self.values[key] = value
        return b"OK"


async def many_sets(call: Callable[[bytes], Awaitable[bytes]], *, in_flight: int, count: int, size: int = 92) -> Result:
    """`count` calls by `in_flight` clients, each of which waits for its answer before it goes on.

    Values have `size` bytes. `cpu` is the CPU time of this process per call, in seconds.
    """
    latencies: list[float] = []
    value = b"v" * size

    async def client(calls: int) -> None:
        for number in range(calls):
            start = time.perf_counter()
            await call(b"SET key%d %s" % (number % 1000, value))
            latencies.append(time.perf_counter() - start)

    return await _run_clients(client, latencies, in_flight=in_flight, count=count)


async def _run_clients(
    client: Callable[[int], Awaitable[None]], latencies: list[float], *, in_flight: int, count: int
) -> Result:
    start, processor_start = time.perf_counter(), time.process_time()
    await asyncio.gather(*(client(count // in_flight) for _ in range(in_flight)))
    took, busy = time.perf_counter() - start, time.process_time() - processor_start
    return {**latencies_as_result(latencies, took, in_flight), "cpu": busy / len(latencies)}


def tls_settings(directory: str, name: str) -> Result:
    """The TLS files of a node or client; none without a directory."""
    files = {"tls_ca_file": "ca.pem", "tls_certificate_file": f"{name}.pem", "tls_key_file": f"{name}.key"}
    return {setting: f"{directory}/{file}" for setting, file in files.items() if directory}


class Measured:
    """The functions that a line on standard input may name."""

    def __init__(self, node: OctopiiNode) -> None:
        self._node = node
        self._commit_to = RaftLog.commit_to
        self._commit_times: list[float] = []

    async def leads(self) -> Result:
        return {"leads": self._node.is_leader}

    async def processor_seconds(self) -> Result:
        return {"seconds": time.process_time()}

    async def memory(self) -> Result:
        return {"memory": resident_bytes()}

    async def record_commits(self) -> Result:
        """Note the time whenever the commit index advances, until `recorded_commits`."""

        def commit_to(log: RaftLog, index: int) -> bool:
            if index > log.committed:
                self._commit_times.append(time.monotonic())
            return self._commit_to(log, index)

        RaftLog.commit_to = commit_to  # type: ignore[method-assign, assignment]
        return {}

    async def recorded_commits(self) -> Result:
        RaftLog.commit_to = self._commit_to  # type: ignore[method-assign]
        times, self._commit_times = self._commit_times, []
        return {"times": times}

    async def transfer(self, to: int) -> Result:
        await self._node.transfer_leader(to)
        return {}

    async def caught_up(self) -> Result:
        return {"caught_up": self._node.status["caught_up"]}

    async def propose(self, in_flight: int, count: int, size: int = 92) -> Result:
        return await many_sets(self._node.propose, in_flight=in_flight, count=count, size=size)

    async def call(self, in_flight: int, count: int, name: str = "set") -> Result:
        """The same for a command of `TypedKv`."""
        call, value, latencies = self._node.call, b"v" * 92, list[float]()

        async def client(calls: int) -> None:
            for number in range(calls):
                start = time.perf_counter()
                await call(getattr(TypedKv, name), b"key%d" % (number % 1000), value)
                latencies.append(time.perf_counter() - start)

        return await _run_clients(client, latencies, in_flight=in_flight, count=count)

    async def query(self, in_flight: int, count: int, consistency: ConsistencyName = "linearizable") -> Result:
        """The rate alone, by the loop of the bare handoff's clients."""

        async def client(calls: int) -> None:
            for number in range(calls):
                await self._node.query(b"GET key%d" % (number % 1000), consistency=consistency)

        start = time.perf_counter()
        await asyncio.gather(*(client(count // in_flight) for _ in range(in_flight)))
        return {"rate": count // in_flight * in_flight / (time.perf_counter() - start)}

    async def fill(self, count: int, keys: int, batch: int) -> Result:
        """`count` SETs over `keys` keys in batches, several of them under way; then the memory."""
        waiting = asyncio.Semaphore(8)

        async def one(first: int) -> None:
            async with waiting:
                numbers = range(first, min(first + batch, count))
                await self._node.propose_batch([b"SET key%d value%d" % (number % keys, number) for number in numbers])

        for first in range(0, count, 64 * batch):
            await asyncio.gather(*(one(start) for start in range(first, min(first + 64 * batch, count), batch)))
        return {"memory": resident_bytes(), "snapshot": self._node.status["snapshot"]}


async def serve(node_id: int, directory: str, addresses: list[str], options: Result) -> None:
    """Run the node and answer until standard input ends."""
    times = {"election_timeout": ELECTION_SECONDS, "heartbeat_interval": ELECTION_SECONDS / 10}
    config = Config(
        node_id=node_id,
        bind_addr=addresses[node_id - 1],
        peers={number: address for number, address in enumerate(addresses, 1) if number != node_id},
        data_dir=f"{directory}/node-{node_id}",
        is_initial_leader=node_id == 1,
        fsync_schedule=SyncEach() if options.get("durable", True) else NoFsync(),
        **tls_settings(options.get("certificates", ""), f"node-{node_id}"),
        **(times | options.get("settings", {})),
    )
    loop = asyncio.get_running_loop()
    async with OctopiiNode(config, TypedKv() if options.get("typed") else KvStateMachine()) as node:
        measured = Measured(node)
        while line := await loop.run_in_executor(None, sys.stdin.readline):
            arguments = json.loads(line)
            result = await getattr(measured, arguments.pop("do"))(**arguments)
            print(json.dumps(result, default=str), flush=True)


if __name__ == "__main__":
    uvloop.run(serve(int(sys.argv[1]), sys.argv[2], sys.argv[3].split(","), json.loads(sys.argv[4])))
