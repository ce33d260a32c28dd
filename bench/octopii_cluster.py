"""Octopii as a contestant: nodes in their own processes, which are controlled through their standard input."""

import contextlib
import json
import logging
import subprocess
import sys
import time
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from bench import measure
from bench.bare_cluster import free_ports
from octopii import BlockingClient

NAME = "octopii"

RECEIPTS_NAME = 'octopii, "receipts"'
RECEIPTS = {"result_checks": "receipts"}
"""The other systems compare no results. So beside them, a further cluster answers without waiting for that."""

_TIMEOUT_SECONDS = 60

Result = dict[str, Any]


class Node:
    """One process."""

    def __init__(self, node_id: int, directory: str, addresses: list[str], options: Result) -> None:
        self.id = node_id
        command = [sys.executable, "-m", "bench.octopii_node", str(node_id), directory, ",".join(addresses)]
        self.process = subprocess.Popen(
            [*command, json.dumps(options)],
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            text=True,
            cwd=measure.WORK.parent.parent,
        )

    def ask(self, do: str, **arguments: object) -> Result:
        """Have it measure something and wait for the answer."""
        assert self.process.stdin is not None
        assert self.process.stdout is not None
        print(json.dumps({"do": do, **arguments}), file=self.process.stdin, flush=True)
        line = self.process.stdout.readline()
        assert line, f"node {self.id} has died"
        result: Result = json.loads(line)
        return result

    def stop(self) -> None:
        """Let it shut down, as after SIGTERM, and wait for the end."""
        self.process.communicate()

    def kill(self) -> None:
        """SIGKILL, and wait for the end."""
        self.process.kill()
        self.process.communicate()


class Cluster:
    """So many nodes on this machine."""

    def __init__(self, directory: str, *, size: int = 3, **options: Any) -> None:
        self.directory = directory
        self.options = options
        self.addresses = [f"127.0.0.1:{port}" for port in free_ports(size)]
        self.nodes = [Node(number, directory, self.addresses, options) for number in range(1, size + 1)]

    def leader(self) -> Node:
        """The node that leads, once there is one."""
        deadline = time.monotonic() + _TIMEOUT_SECONDS
        while time.monotonic() < deadline:
            for node in self.nodes:
                if node.ask("leads")["leads"]:
                    return node
            time.sleep(0.02)
        raise AssertionError(f"no leader within {_TIMEOUT_SECONDS} s")

    def wait_until_caught_up(self) -> None:
        """Wait until every node follows the leader and has all entries."""
        while not all(node.ask("caught_up")["caught_up"] for node in self.nodes):
            time.sleep(0.02)

    def restart(self, node: Node) -> None:
        """Start a node again that has ended."""
        self.nodes[node.id - 1] = Node(node.id, self.directory, self.addresses, self.options)

    def close(self) -> None:
        """End all processes at once: the directory goes as well."""
        for node in self.nodes:
            node.kill()


def variants(effort: measure.Effort) -> dict[str, dict[str, str]]:
    """Return the settings of each cluster that takes part in a comparison of commands, by name."""
    return {NAME: {}, RECEIPTS_NAME: RECEIPTS} if effort.peers else {NAME: {}}


@contextlib.contextmanager
def running(*, size: int = 3, **options: Any) -> Iterator[Cluster]:
    """A cluster that has a leader and has answered once."""
    with measure.scratch_directory() as directory:
        cluster = Cluster(directory, size=size, **options)
        try:
            cluster.leader().ask("call" if options.get("typed") else "propose", in_flight=1, count=1)
            yield cluster
        finally:
            cluster.close()


@contextlib.contextmanager
def serving(*more: str, **settings: str) -> Iterator[tuple[str, str]]:
    """Three `octopii serve` with these options and settings; yields the leader's address, and its HTTP address."""
    ports = [f"127.0.0.1:{port}" for port in free_ports(6)]
    addresses, http = ports[:3], ports[3:]
    with measure.scratch_directory() as directory, contextlib.ExitStack() as stack:
        config = Path(directory, "node.toml")
        config.write_text("".join(f'{name} = "{value}"\n' for name, value in settings.items()))
        for number, address in enumerate(addresses):
            options = [f"--config={config}", f"--node-id={number + 1}", f"--bind={address}", f"--http={http[number]}"]
            options += [f"--peer={peer}={other}" for peer, other in enumerate(addresses, 1) if other != address]
            options += [f"--data-dir={directory}/{number}", *(["--initial-leader"] if number == 0 else [])]
            command = [sys.executable, "-m", "octopii", "serve", *options, *more]
            node = stack.enter_context(subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL))
            stack.callback(node.kill)
        logging.getLogger("octopii.client").setLevel(logging.ERROR)  # it would warn until the nodes have started
        with BlockingClient(addresses, timeout=_TIMEOUT_SECONDS) as client:
            client.kv.put("warm", "up")
            leader = client.node_status()["leader"] - 1
        yield addresses[leader], http[leader]


def run_module(module: str, *arguments: str) -> list[Result]:
    """Run a bare loop or a peer in a process of its own; returns its lines, each a JSON object."""
    ran = subprocess.run(
        [sys.executable, "-m", module, *arguments],
        cwd=measure.WORK.parent.parent, stdout=subprocess.PIPE, check=True, text=True,
    )  # fmt: skip
    return [json.loads(line) for line in ran.stdout.splitlines()]
