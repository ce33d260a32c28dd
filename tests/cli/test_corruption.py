"""Bits flip on the disks of a real cluster, while a client writes."""

import random
import shutil
import signal
import threading
from collections import Counter
from pathlib import Path

import pytest

from octopii import BlockingClient, OctopiiError
from octopii.cli.exit_codes import EXIT_CORRUPT
from octopii.client.core.limits import ClientLimits, ConnectionSettings
from octopii.walrus.inspect import ReadOnlyLog
from tests.cli.processes import invoke
from tests.support.corruption import KINDS, choose_place
from tests.support.processes import TIMEOUT_SECONDS, Server, Servers
from tests.support.waiting import wait_long

CORRUPTIONS = 500

SETTINGS = """
election_timeout = 0.5
reconnect_delay_max = 0.2
snapshot_every_entries = 200
log_keep_entries = 50
disk_reserve_bytes = 65536
"""
"""Quick restarts, and frequent snapshots, so that there are entries before and after the newest one."""

ONE_NODE = ClientLimits(connection=ConnectionSettings(follow_leader=False))


@pytest.mark.heavy
def test_random_corruption_costs_nothing(tmp_path: Path, start_cluster) -> None:
    """Each of 500 corruptions is repaired, hits nothing in use, or names the command that replaces the member."""
    (tmp_path / "node.toml").write_text(SETTINGS)
    corrupt_often(start_cluster(extra=("--config", tmp_path / "node.toml")), CORRUPTIONS)


class Writer(threading.Thread):
    """Writes all the time. No call may fail, because two of three nodes are always running."""

    def __init__(self, addresses: list[str]) -> None:
        super().__init__(daemon=True)
        self._addresses = addresses
        self.stop = threading.Event()
        self.written = 0
        self.error: OctopiiError | None = None

    def run(self) -> None:
        """Write until `stop` is set, or until a call fails."""
        with BlockingClient(self._addresses, timeout=TIMEOUT_SECONDS) as client:
            while not self.stop.wait(0.05):
                try:
                    client.propose(f"SET key-{self.written} value-{self.written}")
                except OctopiiError as error:
                    self.error = error
                    return
                self.written += 1


def corrupt_often(servers: Servers, count: int) -> None:
    """Corrupt one node after the other, print what has happened, and check all acknowledged writes at the end."""
    rng, outcomes = random.Random(1), Counter[tuple[str, str]]()
    writer = Writer(list(servers.addresses.values()))
    try:
        writer.start()
        while outcomes.total() < count:
            kind, node_id = rng.choice(KINDS), rng.choice(list(servers.servers))
            if outcome := corrupt(servers, node_id, kind, rng):
                outcomes[kind, outcome] += 1
                print(f"{outcomes.total()}: {kind} of node {node_id}: {outcome}", flush=True)
            assert writer.error is None
            assert not outcomes["log", "replace this member"]
        writer.stop.set()
        writer.join()
        assert writer.error is None
        for address in servers.addresses.values():
            with BlockingClient([address], timeout=TIMEOUT_SECONDS, limits=ONE_NODE) as client:
                client.query("GET key-0")  # the node has applied everything after this
                for number in range(writer.written):
                    assert client.query(f"GET key-{number}", consistency="stale") == b"value-%d" % number
        print(f"all three members have all {writer.written} writes")
    finally:
        writer.stop.set()
        for (kind, outcome), times in sorted(outcomes.items()):
            print(f"{times:5} {kind}: {outcome}")


def corrupt(servers: Servers, node_id: int, kind: str, rng: random.Random) -> str | None:
    """Stop a node, flip a bit in its files, start it again, and return the outcome; None if it has no such bit."""
    server, path = servers.servers[node_id], servers.directory / f"node-{node_id}"
    server.end(rng.choice([signal.SIGKILL, signal.SIGTERM]))
    files = {str(file): file.read_bytes() for file in path.iterdir() if file.name not in ("lock", "reserve")}
    with ReadOnlyLog(str(path)) as log:
        place = choose_place(kind, log, files, rng)
    if place is None:
        server.start()
        wait_until_all_work(servers)
        return None
    changed = bytearray(files[place.path])
    changed[place.position] ^= place.mask
    Path(place.path).write_bytes(changed)
    before = len(server.log)
    try:
        server.start()
    except AssertionError:
        assert server.process is not None
        assert server.process.wait(TIMEOUT_SECONDS) == EXIT_CORRUPT, server.log[before:]
        assert f"octopii member replace {node_id} --with ID HOST:PORT" in server.log[before:]
        server.end()
        shutil.rmtree(path)
        replace(servers, node_id)
        wait_until_all_work(servers)
        return "replace this member"
    wait_until_all_work(servers)
    output = server.log[before:].replace(str(servers.directory), "")  # the name of this test is in the path
    return "repaired" if "corrupt" in output or "quarantined" in output else "hit nothing in use"


def replace(servers: Servers, node_id: int) -> None:
    """Replace a member by an empty node on the same host and port."""
    new_id, directory = max(servers.servers) + 1, servers.directory
    del servers.servers[node_id]
    address = servers.addresses[new_id] = servers.addresses.pop(node_id)
    arguments = ["--node-id", new_id, "--bind", address, "--data-dir", directory / f"node-{new_id}"]
    server = Server([*arguments, "--config", directory / "node.toml"], directory / f"node-{new_id}.log")
    servers.servers[new_id] = server
    server.start()
    ran = invoke("member", "replace", node_id, "--with", new_id, address, "--cluster", servers.cluster)
    assert ran.returncode == 0, ran.stderr


def wait_until_all_work(servers: Servers) -> None:
    """Wait until every node has caught up, and none is quarantined."""
    for address in servers.addresses.values():
        with BlockingClient([address], timeout=TIMEOUT_SECONDS, limits=ONE_NODE) as client:
            wait_long(
                lambda: (status := client.node_status())["caught_up"] and not status["quarantined"],
                f"the node at {address} works",
                detail=client.node_status,
            )
