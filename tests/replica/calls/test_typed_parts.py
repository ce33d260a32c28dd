"""The commands of typed parts have the same protection as those of a single typed class."""

from contextlib import closing

import pytest

from octopii import CommandError, ConfigError, TypedStateMachine, command
from octopii.state_machine import ClockDriver
from octopii.typed import command_table
from tests.replica.direct import Direct, DirectNode
from tests.typed.shop import Items, Users, shop

ADD = b"items:" + Items.add.encode("apple")


class Without(TypedStateMachine, transactional=False):
    pass


class Removed(TypedStateMachine, transactional=False):
    removed_commands = ("add",)


class Changed(TypedStateMachine, transactional=False):
    @command
    def add(self, name: int) -> None: ...


def started(directory, state_machines):
    """Return a cluster that has the newest cluster version, as a context manager. Members with other code apply too."""
    cluster = Direct(directory, state_machines, rolling_deploys=False)
    for _ in range(10):
        cluster.tick()
    return closing(cluster)


@pytest.mark.parametrize("items", [Without, None])
def test_a_member_without_the_command_or_the_part_stops(tmp_path, items):
    """Otherwise it would lose the call."""
    with started(tmp_path, [shop(), shop(), shop(items=items)]) as cluster:
        assert Items.add.decode(*cluster.propose([ADD])) == "item"
        cluster.tick()
        assert "start a program on this node" in cluster.nodes[3].replica.status.warnings.find()["apply"]


@pytest.mark.parametrize("items", [Without, None])
def test_what_the_leader_lacks_is_rejected_alike_everywhere(tmp_path, items):
    """No command stops a replica, and those of other parts are applied."""
    junk = [
        b"",
        b"items:",
        b"users:\x92\xa1\xff\x90",
        b"users:" + ADD,
        b"x:" + ADD,
        b":" + ADD,
        Users.add.encode("a:b"),
    ]
    with started(tmp_path, [shop(items=items), shop(), shop()]) as cluster:
        refused, stored = cluster.propose([ADD, b"kv:SET a 1"])
        assert "there is no command" in str(refused)
        assert stored == b"OK"
        cluster.tick()
        assert len({node.applier.state.results_digest for node in cluster.nodes.values()}) == 1
        assert not any(isinstance(result, bytes) for result in cluster.propose(junk))
        cluster.tick()
        assert all(node.replica.availability.failure is None for node in cluster.nodes.values())
        assert cluster.nodes[2].applier.state_machine["items"].names() == []


@pytest.mark.slow
def test_a_program_that_cannot_replay_a_part_does_not_start(tmp_path):
    """A command of the same name in another part, which was never called, may go."""
    with started(tmp_path, [shop()]) as cluster:
        cluster.propose([ADD])
    config = cluster.nodes[1].replica.config
    with pytest.raises(ConfigError, match=r"no command 'items:add', .* @command\(name=\"add\"\)"):
        DirectNode(config, shop(items=Without))
    for items in (Removed, Changed):
        with pytest.raises(ConfigError, match="in part 'items', command 'add'"):
            DirectNode(config, shop(items=items))
    DirectNode(config, shop(users=Removed)).replica.close()


def test_entries_of_cluster_version_1_replay_as_they_ran():
    """No leader has checked them, so an unknown command is only rejected, with the text of that time."""
    state_machine = shop(items=None)
    ClockDriver(state_machine).set_cluster_version(1, None)
    assert not command_table(state_machine).was_checked(ADD, 1)
    for call in (ADD, Items.add.encode("apple")):
        with pytest.raises(CommandError, match=r"^no part is named"):
            state_machine.apply(call)
