"""Starts and ends the nodes that write sample data. It has to work with every release."""

import contextlib
import json
import os
import signal
import socket
import time

from octopii import Config
from tests.releases.programs import IS_0_1, VERSION

SNAPSHOT_AT_STOP = "octopii.replica.snapshot.snapshotter.Snapshotter.begin_at_stop"

CHECKPOINT_SECONDS = 3
"""Time for the nodes to save their digests. Without these, they refuse the log after any edit of a program's module."""


def create_configs(program, directory):
    """Return the settings of three nodes on free ports, by id."""
    with contextlib.ExitStack() as stack:
        sockets = [stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(3)]
        addresses = {number: f"127.0.0.1:{each.getsockname()[1]}" for number, each in enumerate(sockets, 1)}
    shared = {"disk_reserve_bytes": 64 << 10, "log_keep_entries": 3, **getattr(program, "settings", {})}
    if not VERSION.startswith(("0.", "1.")) and "program" not in shared:
        # A derived name has the versions of Python and SQLite, and only these could open a sample that was killed.
        shared.setdefault("rolling_deploys", False)
    if hasattr(program, "has_archive"):
        shared["archive"] = directory / "archive"
        shared["archive"].mkdir(parents=True, exist_ok=True)
    return {
        number: {
            "node_id": number,
            "bind_addr": address,
            "peers": {peer: other for peer, other in addresses.items() if peer != number},
            "is_initial_leader": number == 1,
            "wal_dir" if IS_0_1 else "data_dir": directory / f"node-{number}",
            **shared,
        }
        for number, address in addresses.items()
    }


def wait_until(condition):
    """Return when a condition holds."""
    deadline = time.monotonic() + 60
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def start_node(runtime, settings, state_machine):
    """Start one node."""
    node = runtime.node(Config(**settings), state_machine)
    node.start()
    return node


def wait_for_archive(nodes):
    """Wait until the leader has uploaded all entries so far."""
    index = nodes[2].read_index()
    wait_until(lambda: any((node.status["archive"]["index"] or 0) >= index for node in nodes.values()))


def wait_until_settled(program, nodes):
    """Wait until all members have joined, and this release has set its cluster version and named its program."""
    wait_until(lambda: all(len(node.conf_state.voters) == 3 for node in nodes.values()))
    if not VERSION.startswith(("0.", "1.0.")):
        from octopii.version import CLUSTER_VERSION

        wait_until(lambda: nodes[1].status["cluster_version"] == CLUSTER_VERSION)
    if getattr(program, "settings", {}).get("rolling_deploys"):
        wait_until(lambda: nodes[1].status["deploy"]["active_program"])
        wait_until(lambda: getattr(program, "name_part", "") in nodes[1].status["deploy"]["active_program"])


def finish(values, directory, ending):
    """Save the values, and kill this process if it is to end that way."""
    (directory / "values.json").write_text(json.dumps(values, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    if ending == "killed":
        os.kill(os.getpid(), signal.SIGKILL)
