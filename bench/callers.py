"""Callers in a process of their own: `python -m bench.callers LIBRARY CALL ADDRESS CALLERS SECONDS`.

Each caller has its own client and connection, except with the library `octopii_shared`. It waits for each result
before its next call. The process connects, and prints `ready`. Then it waits for a line on standard input, calls for
that long, and prints the result as JSON.
"""

import asyncio
import base64
import contextlib
import json
import os
import sys
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator

import uvloop

from bench.bare_cluster import Frames
from bench.http_caller import HttpCaller
from bench.measure import latencies_as_result

KEYS = [f"key{number}" for number in range(1000)]
VALUE = b"v" * 92
TTL = 15

Calls = dict[str, Callable[[str], Awaitable[object]]]
"""By name, what a caller can do with a key."""


@contextlib.asynccontextmanager
async def octopii(address: str) -> AsyncIterator[Calls]:
    from octopii import Client

    async def lock(key: str) -> None:
        async with client.lock(key, ttl=TTL):
            pass

    async with Client(address) as client:
        yield {"put": lambda key: client.kv.put(key, VALUE), "lock": lock}


@contextlib.asynccontextmanager
async def bare(address: str) -> AsyncIterator[Calls]:
    loop, waiting = asyncio.get_running_loop(), list[asyncio.Future[bytes]]()

    def put(key: str) -> asyncio.Future[bytes]:
        waiting.append(loop.create_future())
        leader.send(b"SET %s %s" % (key.encode(), VALUE))
        return waiting[-1]

    leader = Frames(lambda _, result: waiting.pop().set_result(result))
    host, _, port = address.rpartition(":")
    transport, _ = await loop.create_connection(lambda: leader, host, int(port))
    with contextlib.closing(transport):
        yield {"put": put}


@contextlib.asynccontextmanager
async def aetcd(address: str) -> AsyncIterator[Calls]:
    from aetcd import Client

    async def lock(key: str) -> None:
        async with client.lock(f"lock/{key}".encode(), ttl=TTL):
            pass

    host, _, port = address.rpartition(":")
    async with Client(host, int(port), options={"grpc.use_local_subchannel_pool": 1}) as client:  # or all share one
        yield {"put": lambda key: client.put(key.encode(), VALUE), "lock": lock}


@contextlib.asynccontextmanager
async def etcd_client_py(address: str) -> AsyncIterator[Calls]:
    from etcd_client import Client, EtcdLockOption

    async def lock(key: str) -> None:
        async with client.with_lock(EtcdLockOption(lock_name=f"lock/{key}".encode(), ttl=TTL)):
            pass

    client = Client([f"http://{address}"])
    async with client.connect() as connection:
        yield {"put": lambda key: connection.put(key.encode(), VALUE), "lock": lock}


@contextlib.asynccontextmanager
async def octopii_http(address: str) -> AsyncIterator[Calls]:
    with contextlib.closing(await HttpCaller.connect(address)) as http:
        yield {
            "put": lambda key: http.request("PUT", f"/v1/kv/{key}", VALUE),
            "get": lambda key: http.request("GET", f"/v1/kv/{KEYS[0]}"),
        }


@contextlib.asynccontextmanager
async def etcd_http(address: str) -> AsyncIterator[Calls]:
    put, get = b'{"key":"%s","value":"%s"}', b'{"key":"%s"}' % base64.b64encode(KEYS[0].encode())
    value = base64.b64encode(VALUE)
    with contextlib.closing(await HttpCaller.connect(address)) as http:
        yield {
            "put": lambda key: http.request("POST", "/v3/kv/put", put % (base64.b64encode(key.encode()), value)),
            "get": lambda key: http.request("POST", "/v3/kv/range", get),
        }


@contextlib.contextmanager
def octopii_blocking(address: str) -> Iterator[Callable[[str], object]]:
    from octopii import BlockingClient

    with BlockingClient(address) as client:
        yield lambda key: client.kv.put(key, VALUE)


@contextlib.contextmanager
def etcd_blocking(address: str) -> Iterator[Callable[[str], object]]:
    """etcd's generated stub on a blocking channel, which is what its blocking clients for Python wrap."""
    import grpc
    from aetcd import rpc

    with grpc.insecure_channel(address) as channel:
        stub = rpc.KVStub(channel)
        yield lambda key: stub.Put(rpc.PutRequest(key=key.encode(), value=VALUE))


ASYNC = {each.__name__: each for each in (octopii, bare, aetcd, etcd_client_py, octopii_http, etcd_http)}
BLOCKING = {each.__name__: each for each in (octopii_blocking, etcd_blocking)}


def wait_for_start() -> float:
    """Return the time at which all processes are ready."""
    print("ready", flush=True)
    sys.stdin.readline()
    return time.perf_counter()


def report(latencies: list[float], start: float, callers: int) -> None:
    print(json.dumps(latencies_as_result(latencies, time.perf_counter() - start, callers)), flush=True)


async def run_async(library: str, name: str, address: str, callers: int, seconds: float) -> None:
    latencies: list[float] = []

    async def caller(call: Callable[[str], Awaitable[object]]) -> None:
        while (began := time.perf_counter()) < start + seconds:
            await call(KEYS[len(latencies) % len(KEYS)])
            latencies.append(time.perf_counter() - began)

    async with contextlib.AsyncExitStack() as stack:
        if library == "octopii_shared":
            clients = [await stack.enter_async_context(octopii(address))] * callers
        else:
            clients = [await stack.enter_async_context(ASYNC[library](address)) for _ in range(callers)]
        await asyncio.gather(*(calls["put"](KEYS[0]) for calls in clients))
        start = await asyncio.to_thread(wait_for_start)
        await asyncio.gather(*(caller(calls[name]) for calls in clients))
        report(latencies, start, callers)


def run_blocking(library: str, address: str, seconds: float) -> None:
    latencies: list[float] = []
    with BLOCKING[library](address) as put:
        put(KEYS[0])
        start = wait_for_start()
        while (began := time.perf_counter()) < start + seconds:
            put(KEYS[len(latencies) % len(KEYS)])
            latencies.append(time.perf_counter() - began)
        report(latencies, start, 1)


if __name__ == "__main__":
    library, name, address, callers, seconds = sys.argv[1:]
    if library in BLOCKING:
        run_blocking(library, address, float(seconds))
    else:
        uvloop.run(run_async(library, name, address, int(callers), float(seconds)))
    os._exit(0)  # the threads of gRPC libraries can crash while the interpreter ends
