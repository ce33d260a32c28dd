"""Writes data/VERSION with the release in PYTHONPATH. Run it once for each release:

    PYTHONPATH=RELEASE/src python -m tests.releases.write_data

Each archive has a JSON file beside it, with the values that the release itself has read. The members of a cluster:

    node-1    no snapshot
    node-2    a snapshot after the second of three rounds of writes, and only the end of the log
    node-3    "stopped": a snapshot of everything, which is also the backup; "killed": it missed the last two rounds
"""

import json
import os
import signal
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path

from octopii import BlockingClient, Config, OctopiiRuntime
from octopii.walrus import Walrus
from tests.releases.programs import IS_0_1, PROGRAMS, ROUNDS, VERSION, read_log, write_log


def start_nodes(runtime, program, directory):
    """Start three nodes on free ports, and wait until all are voters."""
    sockets = [socket.create_server(("127.0.0.1", 0)) for _ in range(3)]
    addresses = {number: f"127.0.0.1:{each.getsockname()[1]}" for number, each in enumerate(sockets, 1)}
    nodes = []
    for number, address in addresses.items():
        config = Config(
            node_id=number,
            bind_addr=address,
            peers={peer: other for peer, other in addresses.items() if peer != number},
            is_initial_leader=number == 1,
            disk_reserve_bytes=64 << 10,
            log_keep_entries=3,
            **{"wal_dir" if IS_0_1 else "data_dir": directory / f"node-{number}"},
        )
        sockets[number - 1].close()
        nodes.append(runtime.node(config, program.create()))
        nodes[-1].start()
    while any(len(node.conf_state.voters) < 3 for node in nodes):
        time.sleep(0.05)
    return nodes


def write_cluster(program, directory, ending):
    """Write the data of three members. One client has a session throughout, and another one for the second round."""
    with OctopiiRuntime() as runtime:
        first, second, third = start_nodes(runtime, program, directory)
        lasting = BlockingClient([first.address])
        for turn in range(1, ROUNDS + 1):
            with BlockingClient([first.address]) as brief:
                program.write(brief if turn == 2 else lasting, first.address, turn)
            if hasattr(program, "write_over_http"):
                program.write_over_http(first, turn)
            if turn < ROUNDS:
                second.read_index()
                second.force_snapshot()
            if turn == 1 and ending == "killed":
                third.shutdown()
        if ending == "stopped":
            third.read_index()
            third.force_snapshot()
            first.transfer_leader(3)
            save = ["snapshot", "save", "--cluster", third.address, directory / "backup"]
            subprocess.run([sys.executable, "-m", "octopii.cli" if IS_0_1 else "octopii", *save], check=True)
        finish(program.read(second), directory, ending)
        lasting.close()


def finish(values, directory, ending):
    """Save the values, and kill this process if it is to end that way."""
    (directory / "values.json").write_text(json.dumps(values, indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
    if ending == "killed":
        os.kill(os.getpid(), signal.SIGKILL)


def write_one(name, ending, directory):
    """Write the files of one archive."""
    if name != "log":
        write_cluster(PROGRAMS[name], Path(directory), ending)
        return
    with Walrus(Path(directory, "log"), block_bytes=512, segment_blocks=16) as log:
        write_log(log)
        finish(read_log(log), Path(directory), ending)


def without_owner(info):
    """Leave the user of this host out of an archive."""
    info.uid, info.gid, info.uname, info.gname = 0, 0, "", ""
    return info


def write_all():
    """Write each archive in a process of its own."""
    target = Path(__file__).with_name("data") / VERSION.rpartition(".")[0]
    target.mkdir()
    for name in ["log", "typed", "ready-made"] if IS_0_1 else ["log", *PROGRAMS]:
        for ending, status in [("stopped", 0), ("killed", -signal.SIGKILL)]:
            with tempfile.TemporaryDirectory() as directory:
                assert subprocess.call([sys.executable, "-m", __spec__.name, name, ending, directory]) == status
                values = Path(directory, "values.json")
                (target / f"{name}-{ending}.json").write_bytes(values.read_bytes())
                values.unlink()
                with tarfile.open(target / f"{name}-{ending}.tar.xz", "w:xz") as archive:
                    archive.add(directory, ".", filter=without_owner)


if __name__ == "__main__":
    if sys.argv[1:]:
        write_one(*sys.argv[1:])
    else:
        write_all()
