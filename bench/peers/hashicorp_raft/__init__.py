"""hashicorp/raft with raft-wal as a cluster: three tuned processes, called in the leader's process."""

import contextlib
import json
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from bench import measure
from bench.bare_cluster import free_ports
from bench.peers.go_program import build

NAME = "hashicorp/raft 1.7.3, tuned"


def program() -> Path | None:
    """The built program; None where Go is missing or cannot build it."""
    return build(Path(__file__).resolve().parent)


class Leader:
    """The process that leads."""

    def __init__(self, process: "subprocess.Popen[str]") -> None:
        self._process = process

    def propose(self, *, in_flight: int, count: int) -> dict[str, Any]:
        """Measure `count` calls, `in_flight` at a time; returns rate (per second), p50 and p99 (in seconds)."""
        assert self._process.stdin is not None
        assert self._process.stdout is not None
        print(in_flight, count, file=self._process.stdin, flush=True)
        result: dict[str, Any] = json.loads(self._process.stdout.readline())
        return result


@contextlib.contextmanager
def running() -> Iterator[Leader]:
    """Run a cluster of three that has a leader; yields the leader."""
    addresses = ",".join(f"127.0.0.1:{port}" for port in free_ports(3))
    with measure.scratch_directory() as directory:
        nodes = [
            subprocess.Popen(
                [str(program()), str(number), f"{directory}/node-{number}", addresses],
                stdin=subprocess.PIPE, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True,
            )
            for number in (1, 2, 3)
        ]  # fmt: skip
        try:
            roles = [node.stdout.readline().strip() for node in nodes if node.stdout is not None]
            yield Leader(nodes[roles.index("leader")])
        finally:
            for node in nodes:
                node.kill()
                node.communicate()
