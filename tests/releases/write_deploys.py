"""Writes the samples whose members change their code or their packages. `write_data.py` calls these functions."""

import contextlib
import functools
import time
from unittest import mock

from octopii import OctopiiRuntime
from tests.releases.all_programs import HAS_1_3, HAS_1_4, HAS_1_8, HAS_2_0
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

if HAS_1_3:
    from tests.releases.programs_1_3 import Switching
    from tests.releases.programs_upgraded import with_python_of
if HAS_1_4:
    from octopii.replica.deploy.phases import Phase, find_phase
    from tests.releases.programs_1_4 import AcceptedReplay, Halted, Packages, Precopy, installed_rates
if HAS_1_8:
    from tests.releases.programs_1_8 import PrecopyWithTables
if HAS_2_0:
    from tests.releases.programs_2_0 import PrecopiedScripts

SWITCH = "octopii.replica.deploy.decision._switch"
FIND_PHASE = "octopii.replica.deploy.switch.find_phase"
MIN_AHEAD_BYTES = "octopii.replica.deploy.switch.MIN_AHEAD_BYTES"
MAY_TAKE_SNAPSHOT = "octopii.replica.snapshot.snapshotter.Snapshotter.can_begin"


def write_switch(directory, ending):
    """Write the data of three members whose leader holds the commands, and never logs the switch."""
    program = Switching
    configs = create_configs(program, directory)
    with mock.patch(SWITCH, return_value=None) as switch, OctopiiRuntime() as runtime:

        def start(number, name):
            return start_node(runtime, configs[number] | {"program": name}, program.create())

        nodes = {number: start(number, "first") for number in configs}
        wait_until_settled(program, nodes)
        for turn, number in enumerate((2, 3), 1):
            program.write(nodes[1], nodes[1].address, turn)
            values = program.read(nodes[1])
            nodes[number].shutdown()
            nodes[number] = start(number, "second")
            wait_until(lambda number=number: switch.called or not nodes[number].status["not_ready"])
        wait_until(lambda: switch.called)
        time.sleep(CHECKPOINT_SECONDS)
        finish(values, directory, ending)
        nodes[1].shutdown()  # it would end the hold if a standby stopped first


def wait_until_ready(node):
    """Wait as a rollout does before it restarts the next node."""
    wait_until(lambda: not node.status["not_ready"])


def write_packages(directory, ending):
    """Write a round with each version of a package. If they are killed, node 1 still has the first version."""
    configs = create_configs(Packages, directory)
    with contextlib.ExitStack() as until_stopped, with_python_of(Packages), OctopiiRuntime() as runtime:
        with installed_rates(1) as tariff:
            nodes = {number: start_node(runtime, each, tariff()) for number, each in configs.items()}
            wait_until_settled(Packages, nodes)
            nodes[1].call(tariff.charge, 10)
            wait_for_archive(nodes)

        with installed_rates(2) as tariff:
            for number in (2, 3, 1) if ending == "stopped" else (2, 3):
                nodes[number].shutdown()
                nodes[number] = start_node(runtime, configs[number], tariff())
                wait_until_ready(nodes[number])
            wait_until(lambda: nodes[2].status["deploy"]["active_program"] == nodes[2].status["deploy"]["program"])
            wait_for_archive(nodes)
            nodes[2].call(tariff.charge, 10)
            time.sleep(CHECKPOINT_SECONDS)
            wait_for_archive(nodes)
            finish(nodes[2].call(tariff.show), directory, ending)
        until_stopped.enter_context(mock.patch(SNAPSHOT_AT_STOP, return_value=False))


def write_accepted_replay(directory, ending, *, rolling_deploys):
    """Write a round, replay it with a different package, accept the result, and write another round."""

    def on_new_ports():
        configs = create_configs(AcceptedReplay, directory)
        return {number: each | {"rolling_deploys": rolling_deploys} for number, each in configs.items()}

    configs = on_new_ports()
    with mock.patch(SNAPSHOT_AT_STOP, return_value=False), with_python_of(Packages):
        with installed_rates(1) as tariff, OctopiiRuntime() as runtime:
            nodes = {number: start_node(runtime, each, tariff()) for number, each in configs.items()}
            wait_until_settled(AcceptedReplay, nodes)
            nodes[1].call(tariff.charge, 10)
            time.sleep(CHECKPOINT_SECONDS)
            wait_for_archive(nodes)

        configs = on_new_ports()
        with installed_rates(2) as tariff, OctopiiRuntime() as runtime:
            for number, settings in configs.items():
                nodes[number] = start_node(runtime, settings | {"accept_replay": True}, tariff())
            for node in nodes.values():
                wait_until_ready(node)
            nodes[1].call(tariff.charge, 1)
            time.sleep(CHECKPOINT_SECONDS)
            wait_for_archive(nodes)
            finish(nodes[1].call(tariff.show), directory, ending)


def write_halted(directory, ending):
    """Write a command for which both followers compute a different result."""
    configs = create_configs(Halted, directory)
    with OctopiiRuntime() as runtime:
        with installed_rates(1) as tariff:
            nodes = {1: start_node(runtime, configs[1], tariff())}
        with installed_rates(2) as changed:
            nodes |= {number: start_node(runtime, configs[number], changed()) for number in (2, 3)}
        wait_until_settled(Halted, nodes)
        values = [nodes[1].call(tariff.charge, 10)]
        wait_until(lambda: nodes[2].status["not_ready"] and nodes[3].status["not_ready"])
        time.sleep(CHECKPOINT_SECONDS)
        finish(values, directory, ending)


def never_catch_up(facts):
    """Keep a pre-copy going, where the leader would begin the hold."""
    phase = find_phase(facts)
    return Phase.CATCHING_UP if phase in (Phase.CAUGHT_UP, Phase.TOO_SLOW) else phase


def write_precopy(program, directory, ending, *, switches):
    """Write a round before a pre-copy, and one during it. After a switch, write a third, and take no snapshot."""
    configs = create_configs(program, directory)
    with (
        mock.patch(MIN_AHEAD_BYTES, 0),
        mock.patch(FIND_PHASE, side_effect=never_catch_up) as phases,
        contextlib.ExitStack() as until_stopped,
        OctopiiRuntime() as runtime,
    ):

        def start(number, name):
            return start_node(runtime, configs[number] | {"program": name}, program.create(name))

        def has_caught_up():
            return phases.called and find_phase(*phases.call_args.args) is Phase.CAUGHT_UP

        nodes = {number: start(number, "first") for number in configs}
        wait_until_settled(program, nodes)
        program.write(nodes[1], turn=1)
        for number in (2, 3):
            nodes[number].shutdown()
            nodes[number] = start(number, "second")
            wait_until(lambda number=number: phases.called or not nodes[number].status["not_ready"])
        wait_until(has_caught_up)
        program.write(nodes[1], turn=2)

        if switches:
            until_stopped.enter_context(mock.patch(MAY_TAKE_SNAPSHOT, False))
            phases.side_effect = find_phase
            wait_until(lambda: nodes[2].status["deploy"]["active_program"] == "second")
            program.write(nodes[2], turn=3)
        time.sleep(CHECKPOINT_SECONDS)
        finish(program.read(nodes[2 if switches else 1]), directory, ending)
        nodes[1].shutdown()  # it would end the pre-copy if a standby stopped first


WRITERS = {"switching": write_switch} if HAS_1_3 else {}
"""The samples that the importable release can write, by name."""

if HAS_1_4:
    WRITERS |= {
        "packages": write_packages,
        "accepted-replay": functools.partial(write_accepted_replay, rolling_deploys=False),
        "halted": write_halted,
        "pre-copying": functools.partial(write_precopy, Precopy, switches=False),
        "pre-copied": functools.partial(write_precopy, Precopy, switches=True),
    }
if HAS_1_8:
    WRITERS["pre-copied-tables"] = functools.partial(write_precopy, PrecopyWithTables, switches=True)
if HAS_2_0:
    WRITERS["pre-copied-scripts"] = functools.partial(write_precopy, PrecopiedScripts, switches=True)
    WRITERS["accepted-switch"] = functools.partial(write_accepted_replay, rolling_deploys=True)
