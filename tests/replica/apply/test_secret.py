"""The random numbers of commands follow from a secret in the log, and those of queries from nothing that is shared."""

import json
import random

import pytest
import xxhash

from octopii import StateMachine
from octopii.machines import IncrementalStateMachine
from octopii.sim.filesystem import survive_all
from octopii.sim.nemesis.rebuilding import create_backup
from octopii.state_machine import SnapshotChunks
from octopii.version import SECRET_SEED_VERSION
from tests.replica.calls.activation import WRAPPERS, restored
from tests.replica.deploys import deploy, halted, outcome, result, running, take_snapshots


class Lottery(StateMachine):
    """Each draw is a number, and the number that a stranger computes from what the metrics show."""

    def __init__(self):
        self.draws = []

    def apply(self, command):
        context = self.clock.context
        place = b"%b|%d|%d" % (context.cluster_id, context.index, context.position)
        self.draws.append([self.rng.getrandbits(64), random.Random(xxhash.xxh3_128_intdigest(place)).getrandbits(64)])
        return json.dumps(self.draws[-1]).encode()

    def query(self, command):
        if command == b"draws":
            return self.snapshot()
        if command == b"seeded":
            self.rng.seed(7)
        return json.dumps([self.rng.getrandbits(64), self.rng.getrandbits(64)]).encode()

    def snapshot(self):
        return json.dumps(self.draws).encode()

    def restore(self, data):
        self.draws = json.loads(bytes(data))


def incremental():
    return IncrementalStateMachine(Lottery)


def is_guessed(cluster):
    drawn, guessed = json.loads(result(cluster, b"draw"))
    return drawn == guessed


def read(cluster, query, at=1):
    return json.loads(outcome(cluster, query, at=at).result[0])


def secrets(cluster):
    return {node.applier.state.secret.key for node in cluster.nodes.values() if node.up}


def draw_with_snapshots(cluster, command=b"draw"):
    """The first snapshot of an incremental state machine is its base, and the second has a command."""
    for _ in range(2):
        result(cluster, command)
        cluster.settle()
        take_snapshots(cluster)


@pytest.mark.parametrize("members", [1, 3])
def test_the_first_command_of_a_cluster_cannot_be_guessed(members):
    assert not is_guessed(running(*[Lottery] * members))


def test_members_draw_the_same_numbers():
    cluster = running(Lottery, Lottery, Lottery)
    draw = json.loads(result(cluster, b"draw"))
    cluster.settle()
    assert [node.applier.state_machine.draws for node in cluster.nodes.values()] == [[draw]] * 3


def test_the_secret_follows_from_the_seed_of_a_simulation():
    first, again, other = (result(running(Lottery, seed=seed), b"draw") for seed in (1, 1, 2))
    assert first == again != other


def test_an_upgrade_changes_only_the_numbers_of_later_commands():
    cluster = running(Lottery, Lottery, Lottery, cluster_version=SECRET_SEED_VERSION - 1)
    assert is_guessed(cluster)
    for node_id in (1, 2):
        deploy(cluster, node_id, Lottery)
    assert is_guessed(cluster)
    deploy(cluster, 3, Lottery)
    assert not is_guessed(cluster)
    draws = read(cluster, b"draws")
    cluster.nodes[1].crash(survive_all)
    deploy(cluster, 1, Lottery)
    assert (cluster.nodes[1].applier.state_machine.draws, halted(cluster)) == (draws, {})


def test_a_new_leader_keeps_the_secret():
    cluster = running(Lottery, Lottery, Lottery)
    draw_with_snapshots(cluster)
    before = secrets(cluster)
    for node_id in cluster.nodes:
        deploy(cluster, node_id, Lottery)
    assert not is_guessed(cluster)
    assert secrets(cluster) == before


@pytest.mark.parametrize("absent", [(), (3,)])
def test_a_restored_cluster_has_another_secret_before_its_first_command(absent):
    class Witness(Lottery):
        def apply(self, command):
            return self.clock.octopii_environment.secret

    original = running(Witness)
    before = result(original, b"")
    take_snapshots(original)
    cluster = restored(create_backup(original.leader), Witness)
    for node_id in absent:
        cluster.nodes[node_id].crash(survive_all)
    assert result(cluster, b"") not in (before, b"")


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_an_incremental_snapshot_replays_with_its_secret_in_another_cluster(wrapper):
    prefix, wrap = WRAPPERS[wrapper]
    original = running(wrap(incremental))
    draw_with_snapshots(original, prefix + b"draw")
    cluster = restored(create_backup(original.leader), wrap(incremental), members=1)
    result(cluster, prefix + b"draw")
    assert read(cluster, prefix + b"draws")[:2] == read(original, prefix + b"draws")


def test_an_incremental_snapshot_replays_in_an_object_without_the_clusters_clock():
    """A user's own wrapper may restore a new part first, and pass the clock on afterwards."""
    cluster = running(incremental)
    draw_with_snapshots(cluster)
    copy = incremental()
    copy.restore(memoryview(bytes(SnapshotChunks(cluster.leader.applier.state_machine.snapshot()))))
    assert copy.inner.draws == read(cluster, b"draws")


def test_an_incremental_snapshot_has_no_command_of_an_earlier_secret():
    cluster = running(incremental)
    draw_with_snapshots(cluster)
    machine = cluster.leader.applier.state_machine
    cluster.leader.applier.state.driver.set_secret(b"another")
    copy = incremental()
    copy.restore(memoryview(bytes(SnapshotChunks(machine.snapshot()))))
    assert copy.inner.draws == machine.inner.draws


def test_a_query_does_not_continue_the_generator_of_the_last_command():
    cluster = running(Lottery, cluster_version=SECRET_SEED_VERSION - 1)
    result(cluster, b"draw")
    generator = cluster.leader.applier.state_machine.clock._random
    following = random.Random()
    following.setstate(generator.getstate())
    assert read(cluster, b"numbers")[0] != following.getrandbits(64)


def test_queries_get_different_numbers_on_each_node():
    cluster = running(Lottery, Lottery, Lottery)
    result(cluster, b"draw")
    numbers = [number for node_id in [*cluster.nodes] * 2 for number in read(cluster, b"numbers", at=node_id)]
    assert len(set(numbers)) == 12


def test_a_query_that_seeds_its_generator_affects_only_itself():
    cluster = running(Lottery)
    seeded = random.Random(7)
    assert read(cluster, b"seeded") == [seeded.getrandbits(64), seeded.getrandbits(64)]
    assert read(cluster, b"numbers")[0] != seeded.getrandbits(64)


def test_a_plain_object_has_fixed_numbers():
    """Users' tests have recorded them."""
    assert Lottery().rng.getrandbits(32) == 240625649
