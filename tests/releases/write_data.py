"""Writes data/VERSION with the release in PYTHONPATH. Run it once for each release:

    PYTHONPATH=RELEASE/src python -m tests.releases.write_data

Each archive has a JSON file beside it, with the values that the release itself has read. The members of a cluster:

    node-1    no snapshot
    node-2    a snapshot after the second of three rounds of writes, and only the end of the log
    node-3    "stopped": a snapshot of everything, which is also the backup; "killed": it missed the last two rounds

A program may have `settings` for its nodes. With `has_archive`, its data includes a continuous backup. With
`first_program`, the cluster begins under that name and is deployed after the first round, so all nodes have snapshots.
With `create_first`, it has that state machine until then.
With `earlier_releases`, each of these first writes one round to the same directories, which needs the git history.
With `python`, the name of the program has that version, whichever Python runs it. None of this applies to the samples
of `write_deploys.py`.
"""

import contextlib
import logging
import os
import signal
import subprocess
import sys
import tarfile
import tempfile
import time
from pathlib import Path
from unittest import mock

from octopii import BlockingClient, OctopiiRuntime
from octopii.walrus import StrictlyAtOnce, Walrus
from tests.releases.all_programs import HAS_1_2, HAS_1_4, PROGRAMS
from tests.releases.commits import MissingHistory, check_history, unpack_source
from tests.releases.programs import IS_0_1, ROUNDS, VERSION, read_log, write_log
from tests.releases.write_deploys import WRITERS
from tests.releases.writing import (
    CHECKPOINT_SECONDS,
    SNAPSHOT_AT_STOP,
    create_configs,
    finish,
    start_node,
    wait_for_archive,
    wait_until,
    wait_until_settled,
)

FOR_AN_UPGRADE = "for-an-upgrade"
"""In place of an ending: this process has an earlier release, and a later one continues with its directories."""


def deploy(runtime, program, configs, nodes, ending):
    """Restart one node at a time with the final program. Node 2 gets other code under the same name."""
    for number in (2, 3, 1) if ending == "stopped" else (2, 1):
        nodes[number].shutdown()
        create = program.create_with_other_code if number == 2 else program.create
        nodes[number] = start_node(runtime, configs[number], create())
        wait_until(lambda number=number: not nodes[number].status["not_ready"])
    wait_until(lambda: nodes[1].status["deploy"]["active_program"] == program.settings["program"])
    nodes[1].transfer_leader(1)


def write_earlier_round(program, directory):
    """Write one round with this release, and stop for an upgrade."""
    configs = create_configs(program, directory)
    without_snapshot = mock.patch(SNAPSHOT_AT_STOP, return_value=False) if HAS_1_2 else contextlib.nullcontext()
    with without_snapshot, OctopiiRuntime() as runtime:
        nodes = {number: start_node(runtime, each, program.create()) for number, each in configs.items()}
        wait_until_settled(program, nodes)
        with BlockingClient([nodes[1].address]) as client:
            program.write(client, nodes[1].address, 0)
        time.sleep(CHECKPOINT_SECONDS)


def write_cluster(program, directory, ending):
    """Write the data of three members. One client has a session throughout, and another one for the second round."""
    configs = create_configs(program, directory)
    at_first = {"program": program.first_program} if hasattr(program, "first_program") else {}
    create_first = getattr(program, "create_first", program.create)
    with contextlib.ExitStack() as until_stopped, OctopiiRuntime() as runtime:
        nodes = {number: start_node(runtime, each | at_first, create_first()) for number, each in configs.items()}
        wait_until_settled(program, nodes)
        if not nodes[1].is_leader:  # after an upgrade
            nodes[1].transfer_leader(1)
        address = nodes[1].address
        lasting = BlockingClient([address])
        for turn in range(1, ROUNDS + 1):
            with BlockingClient([address]) as brief:
                program.write(brief if turn == 2 else lasting, address, turn)
            if hasattr(program, "write_over_http"):
                program.write_over_http(nodes[1], turn)
            if turn == 1 and at_first:
                deploy(runtime, program, configs, nodes, ending)
            if turn < ROUNDS:
                nodes[2].read_index()
                nodes[2].force_snapshot()
            if turn == 1 and ending == "killed":
                nodes.pop(3).shutdown()
        if hasattr(program, "has_archive"):
            wait_for_archive(nodes)
        if ending == "stopped":
            nodes[3].read_index()
            nodes[3].force_snapshot()
            nodes[1].transfer_leader(3)
            save = ["snapshot", "save", "--cluster", nodes[3].address, directory / "backup"]
            subprocess.run([sys.executable, "-m", "octopii.cli" if IS_0_1 else "octopii", *save], check=True)
            if HAS_1_4:  # the members stop one by one, and one that missed a comparison would keep different digests
                until_stopped.enter_context(mock.patch("octopii.replica.cluster.maintenance.LeaderMaintenance.tick"))
        values = program.read(nodes[2])
        if HAS_1_2 and ending == "killed":
            time.sleep(CHECKPOINT_SECONDS)
        finish(values, directory, ending)
        lasting.close()
        if HAS_1_2:  # a node takes a snapshot when it stops, which would leave no log to replay
            nodes[3].shutdown()
            until_stopped.enter_context(mock.patch(SNAPSHOT_AT_STOP, return_value=False))


def write_upgraded(name, ending, directory):
    """Let each of a program's earlier releases write its round in a process of its own, and then continue."""
    from tests.releases import programs_upgraded

    program = programs_upgraded.PROGRAMS[name]
    with programs_upgraded.with_python_of(program):
        if ending == FOR_AN_UPGRADE:
            write_earlier_round(program, directory)
            return
        for release in program.earlier_releases:
            with tempfile.TemporaryDirectory() as source:
                unpack_source(release, source)
                words = [sys.executable, "-m", __spec__.name, name, FOR_AN_UPGRADE, directory]
                subprocess.run(words, env=os.environ | {"PYTHONPATH": source}, check=True)
        write_cluster(program, directory, ending)


def write_one(name, ending, directory):
    """Write the files of one archive."""
    if ending == FOR_AN_UPGRADE or hasattr(PROGRAMS.get(name), "earlier_releases"):
        write_upgraded(name, ending, Path(directory))
    elif name in WRITERS:
        WRITERS[name](Path(directory), ending)
    elif name == "log":
        with Walrus(Path(directory, "log"), consistency=StrictlyAtOnce(), block_bytes=512, segment_blocks=16) as log:
            write_log(log)
            finish(read_log(log), Path(directory), ending)
    else:
        write_cluster(PROGRAMS[name], Path(directory), ending)


def without_owner(info):
    """Leave the user of this host out of an archive."""
    info.uid, info.gid, info.uname, info.gname = 0, 0, "", ""
    return info


def check_earlier_releases():
    """Exit unless git can read each release that a program needs."""
    try:
        for program in PROGRAMS.values():
            for release in getattr(program, "earlier_releases", ()):
                check_history(release)
    except MissingHistory as error:
        sys.exit(str(error))


def write_all():
    """Write each archive in a process of its own."""
    check_earlier_releases()
    target = Path(__file__).with_name("data") / VERSION.rpartition(".")[0]
    target.mkdir()
    names = ["log", "typed", "ready-made"] if IS_0_1 else ["log", *PROGRAMS]
    for name in [*names, *WRITERS]:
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
        logging.getLogger("octopii").setLevel(logging.CRITICAL)  # the programs make calls and jobs fail on purpose
        write_one(*sys.argv[1:])
    else:
        write_all()
