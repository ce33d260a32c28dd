"""Clusters of `till.py` whose nodes get another price and other options at each start."""

import contextlib
import json
import shutil
import signal
import sys

from octopii import BlockingClient
from tests.cli.processes import octopii
from tests.integration import till
from tests.integration.rollouts import PINNED, wait_for
from tests.integration.till import Till
from tests.node.cluster import free_addresses
from tests.support.processes import TIMEOUT_SECONDS, Server, close_all
from tests.support.readiness import wait_until_ready
from tests.support.waiting import wait_long


class Tills:
    """Nodes of `octopii serve` with an archive. They begin with the price 100. `settings` are lines of TOML."""

    def __init__(self, directory, size=3, *, machine="till:Till", settings=""):
        self.directory, self.archive, self.machine = directory, directory / "archive", machine
        self.addresses, self.http, self.servers = {}, {}, {}
        self.variables = {}
        """Further environment variables of the processes that start from now on."""
        self._starts = 0
        self.archive.mkdir(parents=True, exist_ok=True)
        shutil.copy(till.__file__, directory)
        (directory / "settings.toml").write_text(settings)
        for _ in range(size):
            self.add_host()

    def __enter__(self):
        return self

    def __exit__(self, *_error):
        close_all(self.servers.values())
        for node, server in self.servers.items():
            print(f"node {node}:", *server.log.splitlines()[-30:], sep="\n")

    @property
    def cluster(self):
        return ",".join(self.addresses.values())

    def add_host(self):
        node = len(self.addresses) + 1
        self.addresses[node], self.http[node] = free_addresses(2)
        return node

    def spawn(self, node, price, *options):
        """Start a process with its own log file, and return it at once."""
        self._starts += 1
        arguments = ["--members", self.cluster, "--bind", self.addresses[node], "--http", self.http[node]]
        arguments += ["--data-dir", f"node-{node}", "--archive", self.archive, "--config", "settings.toml"]
        self.servers[node] = Server(
            [*arguments, "--state-machine", self.machine, *options],
            self.directory / f"start-{self._starts}-node-{node}.log",
            cwd=self.directory,
            prefix=["env", f"PRICE={price}", *map("=".join, self.variables.items())],
        )
        self.servers[node].spawn()
        return self.servers[node]

    def start(self, nodes, price, *options):
        """Start nodes, after a clean stop if they are running, and wait until they listen."""
        self.stop(nodes)
        for server in [self.spawn(node, price, *options) for node in nodes]:
            server.wait_until_listening()

    def serve(self, nodes, price, *options):
        """Like `start`, but wait until the nodes are ready."""
        self.start(nodes, price, *options)
        self.wait_until_ready(nodes)

    def wait_until_ready(self, nodes):
        wait_until_ready([self.servers[node].as_node(self.addresses[node]) for node in nodes])

    def stop(self, nodes, number=signal.SIGTERM):
        for node in nodes:
            if node in self.servers and self.servers[node].process.returncode is None:
                self.servers[node].end(number)

    def kill(self):
        self.stop(self.servers, signal.SIGKILL)

    def client(self, node=1):
        return BlockingClient(self.addresses[node], limits=PINNED, timeout=TIMEOUT_SECONDS)

    def status(self, node):
        with self.client(node) as client:
            return client.node_status()

    def call(self, method, node=1):
        with self.client(node) as client:
            return client.call(method)

    def run(self, *arguments):
        """Run a command against the cluster."""
        return octopii(*arguments, "--cluster", self.cluster, "--timeout", 30)

    def replay(self, price, *arguments):
        """Run a command that needs the class."""
        environment = {"PRICE": str(price)} | self.variables
        return octopii(*arguments, "--state-machine", self.machine, cwd=self.directory, environment=environment)

    def change_followers(self, *options):
        """Restart nodes 3 and 2 with the price 90, and let node 1 lead."""
        for node in (3, 2):
            self.serve([node], 90, *options)
        with self.client() as client:
            client.transfer_leader(1)

    def wait_for_halt(self, node):
        """Return the reason."""
        return wait_long(lambda: self.status(node)["failure"], f"node {node} halts", seconds=TIMEOUT_SECONDS)

    def wait_for_archive(self):
        """Wait until the archive has all commands so far, and their receipts, which travel with the next entry."""
        with self.client() as client:
            client.kv.put("next", b"entry")
            index = client.read_index()
        wait_long(lambda: any((self.status(node)["archive"].get("index") or 0) >= index for node in self.servers))

    def assert_all_have(self, sales):
        self.wait_until_ready(self.servers)
        assert [self.call(Till.listed, node) for node in self.servers] == [sales] * len(self.servers)


APPLICATION = """
import json, signal, sys
from octopii import BlockingNode, Config
from till import Till

signal.pthread_sigmask(signal.SIG_BLOCK, [signal.SIGTERM])
with BlockingNode(Config(**json.loads(sys.argv[1])), Till()):
    print("listens on its address", flush=True)
    signal.sigwait([signal.SIGTERM])
"""


class Application(Server):
    """A process with an embedded node."""

    def __init__(self, price, config, log):
        super().__init__((), log, cwd=log.parent)
        self._command = ["env", f"PRICE={price}", sys.executable, "-c", APPLICATION, json.dumps(config)]


class EmbeddedTills(Tills):
    """Embedded nodes. In place of options, they take a dictionary with fields of `Config`."""

    def __init__(self, directory):
        super().__init__(directory)
        self.fields = {}
        """Those of every start."""

    def spawn(self, node, price, fields=None):
        config = {"members": list(self.addresses.values()), "bind_addr": self.addresses[node]}
        config |= self.fields | (fields or {})
        self.servers[node] = Application(price, config, self.directory / f"node-{node}.log")
        self.servers[node].spawn()
        return self.servers[node]


@contextlib.contextmanager
def open_tills(directory, size=3, variables=(), **options):
    """Yield `Tills` whose nodes are ready, and whose archive has begun."""
    with Tills(directory, size, **options) as tills:
        tills.variables.update(variables)
        tills.serve(tills.addresses, 100)
        for node in tills.servers:
            wait_for(lambda node=node: tills.status(node)["deploy"]["state"], "active")
        tills.wait_for_archive()
        yield tills
