"""An edit of the class and the way back, on the data of one embedded node."""

import pytest

from octopii import BlockingNode, Config, ConfigError, TypedStateMachine, command
from octopii.cli.restore import Restore
from octopii.machines import CounterStateMachine, IncrementalStateMachine
from octopii.program import description
from octopii.state_machine import SnapshotChunks
from octopii.testing.cluster import FAST_SETTINGS
from tests.cli.processes import invoke
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration


class Shop(TypedStateMachine, transactional=True):
    sold: int = 0

    @command
    def sell(self) -> int:
        self.sold += 1
        return self.sold


OLD = Shop


class Shop(OLD):
    visits: int = 0

    def __init__(self):
        self.visits = 1  # with its default, the older class would read every snapshot


def config(directory, **settings):
    return Config(bind_addr="127.0.0.1:0", data_dir=str(directory), is_initial_leader=True, **FAST_SETTINGS | settings)


def run(directory, state_machine, **settings):
    return BlockingNode(config(directory, **settings), state_machine)


@pytest.mark.parametrize("programs", [[OLD, Shop, Shop], [Shop]])
def test_the_flag_lets_an_older_program_replay_from_a_snapshot_that_it_can_read(tmp_path, programs, caplog):
    """Or from entry 1. It says so, and the next start needs no flag."""
    for program in programs:
        with run(tmp_path, program()) as node:
            node.call(program.sell)
    with pytest.raises(ConfigError, match="older"), run(tmp_path, OLD()):
        pass
    with run(tmp_path, OLD(), accept_replay=True) as node:
        assert node.call(OLD.sell) == len(programs) + 1
    assert "cannot read its newest snapshot" in caplog.text
    with run(tmp_path, OLD()) as node:
        assert node.call(OLD.sell) == len(programs) + 2


def test_going_back_does_not_replay_commands_of_still_earlier_code(tmp_path, monkeypatch):
    """The log begins at entry 1, but the snapshots of the release to go back to are gone."""
    for code, program in (("1", OLD), ("2", OLD), ("3", Shop)):
        monkeypatch.setattr(description, "code_hash", lambda _, code=code: code)
        with run(tmp_path, program()) as node:
            node.call(program.sell)
    for path in sorted(tmp_path.glob("snapshot-*"))[:-1]:
        path.unlink()
    monkeypatch.setattr(description, "code_hash", lambda _: "2")
    with pytest.raises(ConfigError, match="older"), run(tmp_path, OLD(), accept_replay=True):
        pass


def test_a_backup_from_a_pause_restores_a_cluster_that_applies_commands(tmp_path):
    """That is when operators take one."""
    with run(tmp_path / "old", OLD()) as node:
        node.call(OLD.sell)
        node.pause_commands()
        assert invoke("snapshot", "save", tmp_path / "backup", "--cluster", node.address).returncode == 0
    Restore(str(tmp_path / "backup"), b"", ()).run(config(tmp_path / "new"))
    with run(tmp_path / "new", OLD()) as node:
        assert node.call(OLD.sell) == 2


class Doubling(CounterStateMachine):
    def apply(self, command):
        super().apply(command)
        return super().apply(command)


def test_an_incremental_snapshot_of_a_stop_has_no_commands_for_new_code(tmp_path):
    """The one before it has a base."""
    with run(tmp_path, IncrementalStateMachine(CounterStateMachine)) as node:
        node.propose(b"INC a 1")
        node.force_snapshot()
        node.propose(b"INC a 1")
    with run(tmp_path, IncrementalStateMachine(Doubling)) as node:
        assert node.query(b"GET a") == b"2"


def test_new_code_that_gives_an_incremental_snapshot_other_results_is_refused():
    """A node finds such a snapshot after a crash."""
    old = IncrementalStateMachine(CounterStateMachine)
    old.snapshot()
    old.apply(b"INC a 1")
    data = memoryview(b"".join(SnapshotChunks(old.snapshot())))
    with pytest.raises(ValueError, match="another result than was acknowledged"):
        IncrementalStateMachine(Doubling).restore(data)


def test_the_flag_also_goes_back_while_the_log_names_programs(tmp_path, monkeypatch):
    """The older program replays the commands of the later one, and vouches for the result."""

    def sell(code, program, **settings):
        monkeypatch.setattr(description, "code_hash", lambda _: code)
        with run(tmp_path, program(), **settings) as node:
            sold = node.call(program.sell)
            wait_until(lambda: node.status["deploy"]["state"] == "active")
            return sold

    assert [sell("1", OLD), sell("2", Shop)] == [1, 2]
    with pytest.raises(ConfigError, match="older"):
        sell("1", OLD)
    assert [sell("1", OLD, accept_replay=True), sell("1", OLD)] == [3, 4]
