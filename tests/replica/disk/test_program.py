"""If a program does not match the state or the log in its data directory, it is refused before data is lost."""

from pathlib import Path
from typing import Any

import pytest

from octopii import CommandError, ConfigError, StateMachine, TypedStateMachine, command
from octopii.machines import InstrumentedStateMachine
from octopii.program import describe_program
from octopii.wire.requests import ForceSnapshot
from tests.replica.direct import ORIGIN, Direct, DirectNode


class Shop(TypedStateMachine, transactional=False):
    stock: dict[str, int]

    @command
    def add(self, item: str, count: int) -> int:
        self.stock[item] = self.stock.get(item, 0) + count
        return self.stock[item]

    @command
    def move(self, source: str, target: str) -> None:
        self.stock[target] = self.stock.pop(source)


def shop(**changes: Any) -> StateMachine:
    """Return a later version of `Shop` with other methods and attributes. None removes one."""
    body = {name: value for name, value in {**vars(Shop), **changes}.items() if value is not None}
    made: type[StateMachine] = type("Shop", (TypedStateMachine,), body)
    return made()


def written(directory: Path, *, snapshot: bool = False) -> Direct:
    """Return the disk of a stopped node that has applied a call. Its log does not say which program has done that."""
    cluster = Direct(directory, [Shop()], rolling_deploys=False)
    cluster.propose([Shop.add.encode("pears", 5)])
    if snapshot:
        cluster.nodes[1].replica.request(ORIGIN, ForceSnapshot(1))
        cluster.settle()
        assert cluster.nodes[1].replica.directory.snapshots.newest is not None
    cluster.close()
    return cluster


def start(cluster: Direct, state_machine: StateMachine) -> None:
    """Start the node with another program, and stop it."""
    DirectNode(cluster.nodes[1].replica.config, state_machine).replica.close()


def test_the_state_of_another_class_is_refused(tmp_path: Path) -> None:
    """The correct class still works afterwards. `InstrumentedStateMachine` does not count as another class."""
    cluster = written(tmp_path)

    class Store(Shop):
        pass

    for _ in range(2):
        with pytest.raises(ConfigError, match=r"belongs to state machine Shop, not Store; .* --renamed-from Shop"):
            start(cluster, Store())
    start(cluster, InstrumentedStateMachine(Shop(), timer=lambda: 0.0))
    DirectNode(cluster.nodes[1].replica.config, Store(), renamed_from="Shop").replica.close()
    start(cluster, Store())
    start(cluster, Shop())  # `Store` has never served


def add_text(self: Any, item: str, count: str) -> int:
    """The same command with another type of parameter."""
    return 0


def add_swapped(self: Any, count: str, item: int) -> int:
    """The same command with exchanged parameters, whose calls can still be decoded."""
    return 0


def add_more(self: Any, number: str, count: int, unit: str = "kg") -> int:
    """The same command with a renamed parameter and a new one. Earlier calls keep their meaning."""
    return 0


@pytest.mark.slow
@pytest.mark.parametrize("snapshot", [False, True])
def test_a_command_that_the_log_holds_cannot_go_nor_change(tmp_path: Path, snapshot: bool) -> None:
    """It can after a snapshot, or if it was never called."""
    cluster = written(tmp_path, snapshot=snapshot)
    with pytest.raises(ConfigError, match=r"Shop has no command 'add', .* write @command\(name=\"add\"\)"):
        start(cluster, shop(add=None))
    start(cluster, shop(move=None, removed_commands=("move",)))
    changes: list[dict[str, Any]] = [
        {"add": None, "removed_commands": ("add", "move"), "move": None},
        {"add": command(name="add")(add_text)},
        {"add": command(name="add")(add_swapped)},
    ]
    for change in changes:
        if snapshot:
            start(cluster, shop(**change))
        else:
            with pytest.raises(ConfigError, match=r"cannot apply entry \d+ of the log in .*: command 'add'"):
                start(cluster, shop(**change))
    if not snapshot:
        start(cluster, shop(add=command(name="add")(add_more)))


def test_a_member_without_a_command_stops_instead_of_losing_calls(tmp_path: Path) -> None:
    """It reports the missing command, and keeps its log until a program has it."""
    cluster = Direct(tmp_path, [Shop(), Shop(), shop(add=None)], rolling_deploys=False)
    assert cluster.propose([Shop.add.encode("pears", 5)]) == [b"\x05"]
    cluster.tick()  # followers hear of the commit
    replica = cluster.nodes[3].replica
    assert replica.availability.failure is not None
    assert "there is no command 'add'" in replica.status.warnings.find()["apply"]
    assert "start a program on this node that has the command" in replica.status.warnings.find()["apply"]
    assert cluster.nodes[1].replica.availability.failure is None
    cluster.close()


def test_a_leader_guards_commands_that_it_does_not_have(tmp_path: Path) -> None:
    """Every replica rejects them, even if its program has them. Other calls in the same entry are applied."""
    cluster = Direct(tmp_path, [shop(add=None), Shop(), Shop()], rolling_deploys=False)
    unknown, known = Shop.add.encode("pears", 5), Shop.move.encode("a", "b")
    refused, _, junk = cluster.propose([unknown, known, b"SET a 1"])
    assert "there is no command 'add'" in str(refused)
    assert "not a typed call" in str(junk)
    cluster.tick()
    for node in cluster.nodes.values():
        assert node.replica.availability.failure is None
        assert isinstance(node.applier.state_machine, TypedStateMachine)
        assert vars(node.applier.state_machine)["stock"] == {}
    cluster.close()


def test_a_guarded_command_waits_for_its_version() -> None:
    """Every program rejects it until the version is active. Only leaders can write such a command."""

    class Later(Shop):
        @command(since=2)
        def clear(self) -> None:
            self.stock.clear()

    table = describe_program(Later()).commands
    assert table is not None
    call = Later.clear.encode()
    (guarded,) = table.guard([call], 1)
    assert guarded != call
    assert table.guard([call], 2) == [call]
    with pytest.raises(CommandError, match="there is no command 'clear'"):
        Shop().apply(guarded)  # outside a cluster the active version is the machine's own, here 1
    state_machine = Later()
    state_machine.stock["pears"] = 1
    assert Later.clear.decode(state_machine.apply(guarded)) is None
    assert state_machine.stock == {}
    (forged,) = table.guard([guarded], 2)
    with pytest.raises(CommandError, match="there is no command 'clear'"):
        Later().apply(forged)
