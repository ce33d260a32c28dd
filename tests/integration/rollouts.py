"""Releases of `shop.py`, and clusters of `octopii serve` that are restarted as the Helm chart restarts them."""

import contextlib
import http.client
import itertools
import json
import os
import ssl
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from unittest import mock

import pytest

from octopii import BlockingClient, ClientLimits, CommandError, ConnectionSettings
from tests.integration import shop
from tests.integration.shop import Shop
from tests.support.processes import TIMEOUT_SECONDS, Servers
from tests.support.waiting import wait_for_input, wait_until

PINNED = ClientLimits(connection=ConnectionSettings(follow_leader=False))
"""A client with these limits stays with its node."""

MIGRATION = """
    snapshot_version = 2

    @migrates(from_version=1)
    def shout(self, state):
        return {"orders": [each.upper() for each in state["orders"]]}
"""


def release(directory, mark="a", *, step=1, suffix="", base=None):
    """Write a release of the shop, and return the environment that selects it.

    It puts `mark` before its orders, and rejects numbers that `step` does not divide. `suffix` continues the class.
    `base` is the environment of a release of Octopii.
    """
    source = Path(shop.__file__).read_text(encoding="utf-8").replace("command, query", "command, migrates, query")
    source = source.replace('MARK = "a"', f"MARK = {mark!r}").replace("STEP = 1", f"STEP = {step}")
    folder = next(path for number in itertools.count() if not (path := directory / f"release-{number}").exists())
    folder.mkdir()
    (folder / "shop.py").write_text(source + suffix, encoding="utf-8")
    return {"PYTHONPATH": os.pathsep.join([str(folder), *(base or {}).values()])}


def old_apsw():
    """Return the directory with an earlier version of apsw, or skip the test."""
    directory = Path(sys.prefix) / "apsw" / "3.51"
    if not directory.exists():
        pytest.skip("needs a second version of apsw: run make integration")
    return str(directory)


def other_sqlite():
    """Return a `PYTHONPATH` with which a node runs another SQLite. Its apsw passes for a version that nodes accept."""
    return os.pathsep.join([str(Path(__file__).parent / "accepted_apsw"), old_apsw()])


def marks(orders):
    """Return the marks of the programs that have answered, in their order."""
    return "".join(mark for mark, _ in itertools.groupby(each[0] for each in orders))


def wait_for(get, expected):
    """Wait until a function returns a value; otherwise show what it returns."""

    def find():
        try:
            return get()
        except ConnectionError as error:  # a new node starts again with the cluster's hash seed
            return error

    wait_until(lambda: find() == expected, f"the result is {expected!r}", TIMEOUT_SECONDS, pause=0.02, detail=find)


class Rollout(Servers):
    """Three nodes with default timeouts and HTTP. With `certificates`, they use TLS."""

    def __init__(self, directory, machine="shop:Shop", certificates=None):
        super().__init__(directory, extra=("--state-machine", machine), has_http=True)
        self._certificates = certificates
        for node_id, server in self.servers.items():
            if certificates is not None:
                ca, certificate, key = certificates.node(node_id).values()
                server.add("--tls-ca", ca, "--tls-cert", certificate, "--tls-key", key)

    def __enter__(self):
        return self

    def __exit__(self, *_error):
        self.close()
        for server in self.servers.values():
            if server.process is not None:
                print(*server.log.splitlines()[-40:], sep="\n")

    def connect(self, node_id, identity=None):
        """Return an HTTP connection. `identity` has the TLS arguments of a client."""
        if self._certificates is None:
            return http.client.HTTPConnection(self.http[node_id], timeout=TIMEOUT_SECONDS)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.check_hostname = False
        context.load_verify_locations(self._certificates.ca)
        if identity is not None:
            context.load_cert_chain(identity["tls_certificate_file"], identity["tls_key_file"])
        return http.client.HTTPSConnection(self.http[node_id], timeout=TIMEOUT_SECONDS, context=context)

    def request(self, node_id, method, path, body=None, *, identity=None, headers=None):
        """Return the status and the body of a response."""
        with contextlib.closing(self.connect(node_id, identity)) as connection:
            connection.request(method, path, body, {"Content-Type": "application/json"} | (headers or {}))
            with connection.getresponse() as response:
                return response.status, response.read()

    def status(self, node_id):
        return json.loads(self.request(node_id, "GET", "/v1/status")[1])

    def states(self):
        """Return the state of each node in the deploy."""
        return [self.status(node_id)["deploy"]["state"] for node_id in self.servers]

    def wait_until_ready(self, node_id):
        """Pass at the first moment at which the chart's readiness probe could."""

        def probe():
            self.servers[node_id].as_node(self.addresses[node_id]).assert_running()
            status, reasons = self.request(node_id, "GET", "/readyz")
            return status == 200 or reasons

        wait_for(probe, True)

    def _start(self, node_id, environment):
        with mock.patch.dict(os.environ, environment):
            self.servers[node_id].start()

    def create(self, *environments, is_named=True):
        """Start all nodes, with one release or with one each. Wait until the log names it, if `is_named`."""
        for node_id, environment in zip(self.servers, itertools.cycle(environments)):
            self._start(node_id, environment)
        for node_id in self.servers:
            self.wait_until_ready(node_id)
        if is_named:
            wait_for(self.states, ["active"] * 3)

    def restart(self, node_id, environment):
        """Replace one node, and wait until it is ready."""
        assert self.servers[node_id].end() == 0
        self._start(node_id, environment)
        self.wait_until_ready(node_id)

    def roll(self, environment, node_ids=(3, 2, 1)):
        """Replace nodes as a StatefulSet does."""
        for node_id in node_ids:
            self.restart(node_id, environment)

    def pinned(self, node_id, **arguments):
        """Return a client that talks only to this node."""
        return BlockingClient(self.addresses[node_id], limits=PINNED, timeout=TIMEOUT_SECONDS, **arguments)


class Customer:
    """Places one order after another until the end of its block. Any error but a rejection ends the test."""

    def __init__(self, client):
        self._client, self._stop, self._pool = client, threading.Event(), ThreadPoolExecutor(1)
        self.accepted, self.rejected = [], []

    def __enter__(self):
        self._ordering = self._pool.submit(self._order)
        return self

    def __exit__(self, *_error):
        self._stop.set()
        self._pool.shutdown()
        self._ordering.result()

    def _order(self):
        for number in itertools.count():
            if self._stop.wait(0.02):
                return
            try:
                self.accepted.append(self._client.call(Shop.order, number))
            except CommandError as error:
                self.rejected.append(str(error))

    def wait_for_orders(self):
        """Wait until a few more orders have been accepted."""
        wanted = len(self.accepted) + 4
        wait_until(lambda: len(self.accepted) >= wanted or self._ordering.done(), "more orders", TIMEOUT_SECONDS)
        assert len(self.accepted) >= wanted, self._ordering.exception()


def receipts(client):
    """Return the order of each job."""
    return [client.jobs.get(job.id).info().arguments["order"] for job in client.jobs.list()]


def assert_all_have(cluster, orders):
    """Each node has exactly these orders."""
    for node_id in cluster.servers:
        with cluster.pinned(node_id) as client:
            assert client.call(Shop.listed) == orders


EMBEDDED = """
import json, sys
from octopii import BlockingNode, Config
from shop import Shop

node_id, directory, peers = int(sys.argv[1]), sys.argv[2], dict(enumerate(sys.argv[4:], 1))
config = Config(
    node_id=node_id, bind_addr=peers.pop(node_id), peers=peers, data_dir=directory, is_initial_leader=node_id == 1,
    **json.loads(sys.argv[3]),
)
with BlockingNode(config, Shop()) as node:
    for line in sys.stdin:
        print(json.dumps(eval(line)), flush=True)
"""


class Application:
    """A process with an embedded node. Calling it evaluates an expression there."""

    def __init__(self, directory, node_id, addresses, environment, **settings):
        data_dir = directory / f"node-{node_id}"
        command = [sys.executable, "-c", EMBEDDED, str(node_id), data_dir, json.dumps(settings), *addresses]
        self._process = subprocess.Popen(
            command, env=os.environ | environment, stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
        )

    def __call__(self, expression):
        print(expression, file=self._process.stdin, flush=True)
        assert wait_for_input([self._process.stdout], TIMEOUT_SECONDS), expression
        return json.loads(self._process.stdout.readline())

    def stop(self):
        self._process.communicate(timeout=TIMEOUT_SECONDS)
        assert self._process.returncode == 0

    def close(self):
        with self._process:
            self._process.kill()
