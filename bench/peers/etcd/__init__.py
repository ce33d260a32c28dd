"""etcd as a cluster: three members on this machine with default settings, called by etcd's own Go client.

Server and client are one program, which is built from a release of etcd. etcd syncs its log before each reply.
"""

import contextlib
import subprocess
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path

from bench import measure
from bench.bare_cluster import free_ports
from bench.peers.go_program import build

NAME = "etcd 3.6.17, defaults"

_START_SECONDS = 30.0


def program() -> Path | None:
    """The built program; None where Go is missing or cannot build it."""
    return build(Path(__file__).resolve().parent)


@contextlib.contextmanager
def running() -> Iterator[str]:
    """Run a cluster of three that has a leader; yields the leader's address."""
    with members() as started:
        yield leader(started)


def leader(addresses: Iterable[str]) -> str:
    """Wait until one of these members leads; returns its address."""
    command = [str(program()), "leader", ",".join(addresses)]
    return subprocess.run(command, check=True, capture_output=True, text=True, timeout=_START_SECONDS).stdout.strip()


@contextlib.contextmanager
def members(prefix: Sequence[str] = ()) -> Iterator[dict[str, subprocess.Popen[bytes]]]:
    """Run three members whose command lines begin with `prefix`; yields their processes by address."""
    ports = free_ports(6)
    clients, peers = [f"127.0.0.1:{port}" for port in ports[:3]], [f"127.0.0.1:{port}" for port in ports[3:]]
    with measure.scratch_directory() as directory:
        started = {clients[number]: _start(number, directory, clients, peers, prefix) for number in range(3)}
        try:
            yield started
        finally:
            for member in started.values():
                member.kill()
                member.wait()


def _start(
    number: int, directory: str, clients: list[str], peers: list[str], prefix: Sequence[str]
) -> subprocess.Popen[bytes]:
    settings = {
        "name": f"m{number}",
        "data-dir": f"{directory}/etcd-{number}",
        "listen-client-urls": f"http://{clients[number]}",
        "advertise-client-urls": f"http://{clients[number]}",
        "listen-peer-urls": f"http://{peers[number]}",
        "initial-advertise-peer-urls": f"http://{peers[number]}",
        "initial-cluster": ",".join(f"m{index}=http://{peer}" for index, peer in enumerate(peers)),
        "initial-cluster-state": "new",
    }
    command = [*prefix, str(program()), "serve", *(f"--{name}={value}" for name, value in settings.items())]
    with (Path(directory) / f"etcd-{number}.log").open("wb") as log:
        return subprocess.Popen(command, stdout=log, stderr=subprocess.STDOUT)
