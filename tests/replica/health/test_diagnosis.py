"""The table of the rule that finds a slow or sick node."""

import random

import pytest

from octopii.replica.health.diagnosis import Overtaken, Symptoms, diagnose
from octopii.wire.peer_messages import HEALTHY, Diagnosis, Fitness, Resource

PROCESSOR, DISK, MACHINE, NETWORK = Resource
SLOW_DISK = Diagnosis(Fitness.SLOW, DISK)
SICK_DISK = Diagnosis(Fitness.SICK, DISK)
SICK_MACHINE = Diagnosis(Fitness.SICK, MACHINE)


def symptoms(waits=(), their_waits=({}, {}), *, stuck=None, quorum=2, timeout=1.0, load=()):
    return Symptoms(
        election_timeout=timeout,
        waits=dict(waits),
        their_waits=list(their_waits),
        quorum=quorum,
        overtaken=[Overtaken(*stuck)] if stuck else [],
        suspected_load=frozenset(load),
    )


TABLE = {
    "short wait": (symptoms({DISK: 0.04}), HEALTHY),
    "slower, but keeps up": (symptoms({DISK: 0.2}), SLOW_DISK),
    "far slower": (symptoms({DISK: 0.5}), SICK_DISK),
    "short election timeout": (symptoms({DISK: 0.04}, timeout=0.1), HEALTHY),
    "long election timeout": (symptoms({DISK: 0.5}, timeout=4.0), SLOW_DISK),
    "majority is not much faster": (symptoms({DISK: 0.5}, [{}, {DISK: 0.1}]), HEALTHY),
    "majority lacks processors": (symptoms({DISK: 0.5}, [{}, {PROCESSOR: 0.1}]), HEALTHY),
    "commands take time everywhere": (symptoms({DISK: 0.5}, [{MACHINE: 0.1}] * 2), SICK_DISK),
    "majority waits as long for something else": (symptoms({DISK: 0.5}, [{}, {MACHINE: 0.5}]), SLOW_DISK),
    "no majority without it": (symptoms({DISK: 0.5}, [{}]), HEALTHY),
    "two of five": (symptoms({DISK: 0.5}, [{}, {DISK: 0.5}, {}, {}], quorum=3), SICK_DISK),
    "distant majority": (symptoms({DISK: 0.5}, [{NETWORK: 0.2}] * 2), SICK_DISK),
    "starved": (symptoms({DISK: 0.5, PROCESSOR: 0.3}), Diagnosis(Fitness.SICK, PROCESSOR)),
    "other continent": (symptoms({NETWORK: 0.2}), HEALTHY),
    "slow links": (symptoms({NETWORK: 0.8}), Diagnosis(Fitness.SLOW, NETWORK)),
    "all are far apart": (symptoms({NETWORK: 0.8}, [{NETWORK: 0.2}] * 2), HEALTHY),
    "slow in a back-off": (symptoms({DISK: 0.5}, load=[DISK]), HEALTHY),
    "slow in a back-off for another resource": (symptoms({DISK: 0.5, MACHINE: 0.5}, load=[MACHINE]), SICK_DISK),
    "long sync": (symptoms(stuck=(DISK, 1.9, 0.0)), HEALTHY),
    "stuck sync": (symptoms(stuck=(DISK, 2.1, 0.0)), SICK_DISK),
    "pause with a short election timeout": (symptoms(stuck=(DISK, 0.5, 0.0), timeout=0.1), HEALTHY),
    "only one is fast": (
        symptoms({}, [{}, {MACHINE: 5.0}], stuck=(MACHINE, 5.0, 1.0)),
        Diagnosis(Fitness.SLOW, MACHINE),
    ),
    "stuck beside 1.4": (symptoms({}, [], stuck=(DISK, 2.1, 0.0)), SICK_DISK),
    "others took long": (symptoms(stuck=(DISK, 7.0, 1.0)), HEALTHY),
    "others report long syncs": (symptoms({}, [{DISK: 1.0}] * 2, stuck=(DISK, 7.0, 0.0)), HEALTHY),
    "hopeless": (symptoms(stuck=(DISK, 65.0, 20.0)), SICK_DISK),
    "command is slow everywhere": (symptoms(stuck=(MACHINE, 6.0, 5.0)), HEALTHY),
    "command is very slow everywhere": (symptoms(stuck=(MACHINE, 101.0, 100.0)), HEALTHY),
    "stuck command in a back-off": (symptoms(stuck=(MACHINE, 4.1, 0.2), load=[MACHINE]), SICK_MACHINE),
    "long snapshot": (symptoms(stuck=(MACHINE, 4.1, 0.2, 7)), SICK_MACHINE),
    "long snapshot in a back-off": (symptoms(stuck=(MACHINE, 6.0, 0.2, 7), load=[MACHINE]), HEALTHY),
    "long snapshot in a back-off for a disk": (symptoms(stuck=(MACHINE, 6.0, 0.2, 7), load=[DISK]), SICK_MACHINE),
    "endless snapshot in a back-off": (symptoms(stuck=(MACHINE, 7.1, 0.2, 7), load=[MACHINE]), SICK_MACHINE),
}


@pytest.mark.parametrize(("given", "expected"), TABLE.values(), ids=TABLE)
def test_diagnosis_follows_the_table(given, expected):
    """Unless a row says otherwise, there are three voters, and the other two wait for nothing."""
    assert diagnose(given) == expected


@pytest.mark.parametrize("voters", range(1, 8))
def test_waits_never_make_a_majority_sick(voters):
    """That holds even if each voter waits for something else."""
    rng = random.Random(voters)
    quorum = voters // 2 + 1
    for _ in range(100):
        waits = [{rng.choice(list(Resource)): 10 ** rng.uniform(-3, 2)} for _ in range(voters)]
        found = [diagnose(symptoms(own, [each for each in waits if each is not own], quorum=quorum)) for own in waits]
        assert sum(each.fitness is not Fitness.SICK for each in found) >= quorum
