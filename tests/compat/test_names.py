"""Old names do what the new ones do, and warn. `tests/releases` checks that none is missing."""

import dataclasses
import inspect
import json
import subprocess
import sys

import pytest
from typer.main import get_command
from typer.testing import CliRunner

from octopii import BlockingClient, BlockingNode, CommandError, Config, ConfigError, VersionNotActive, sim, walrus
from octopii.cli.app import app
from octopii.machines import KvStateMachine, TaskQueueStateMachine
from octopii.state_machine import ClockDriver
from octopii.testing import ManualClock


@pytest.mark.parametrize(
    "create",
    [
        lambda: Config(wal_dir="old", clock_skew_max=2),
        lambda: Config(data_dir="new").replace(wal_dir="old"),
        lambda: Config.from_toml('wal_dir = "old"\nclock_skew_max = 2'),
        lambda: Config.from_toml('data_dir = "new"', wal_dir="old"),
        lambda: Config.from_toml('wal_dir = "older"', data_dir="old"),
    ],
)
def test_old_settings(create):
    """The warning names the new setting, and points at the program."""
    with pytest.deprecated_call() as caught:
        assert create() == Config(data_dir="old")
    assert (str(caught[0].message), caught[0].filename) == ("wal_dir of Config is deprecated: use data_dir", __file__)


def test_both_names_of_a_setting_are_refused():
    """A node does not choose between two directories."""
    with pytest.raises(TypeError, match="both data_dir and its old name wal_dir"):
        Config(wal_dir="old", data_dir="new")
    with pytest.raises(ConfigError, match="both data_dir and its old name wal_dir"):
        Config.from_toml('wal_dir = "old"\ndata_dir = "new"')


def test_old_calls_of_nodes_and_clients(tmp_path):
    """`since` still holds a command back, and the old fields of the status have the values of the new ones."""
    config = Config(data_dir=tmp_path, bind_addr="127.0.0.1:0", is_initial_leader=True)
    with pytest.deprecated_call():
        node = BlockingNode(config, KvStateMachine(), skip_indexes=frozenset(), sync_threads=None)
    with node, BlockingClient([node.address]) as client:
        with pytest.deprecated_call():
            assert client.propose(b"SET a 1", since=1) == b"OK"
        with pytest.deprecated_call(), pytest.raises(VersionNotActive):
            client.propose(b"SET a 2", since=2)
        with pytest.deprecated_call(), pytest.raises(VersionNotActive):
            node.propose_batch([b"SET a 2"], since=2)
        with pytest.deprecated_call():
            status = client.status()
    assert status["commit"] == status["commit_index"] > 0
    assert "since" not in inspect.signature(client.propose).parameters


def test_old_names_are_free_in_subclasses():
    """A program for 1.0 may use them for attributes, fields and mixins, without a warning."""

    @dataclasses.dataclass
    class Undervalued(CommandError):
        declared: int
        actual: int

    class Located:
        place = "here"

    class LocatedClock(ManualClock, Located):
        pass

    class Settings(Config, frozen=True, kw_only=True):
        wal_dir: str = ""

    error, settings = Undervalued(1, 2), Settings(wal_dir="mine")
    assert (error.declared, error.encoded_error) == (1, None)
    assert LocatedClock().place == "here"
    assert (settings.wal_dir, settings.data_dir) == ("mine", None)


def test_setting_an_encoded_error_by_its_old_name_warns():
    """The value stays the program's own, as in 1.0, whose entries have to replay with the same results."""
    error = CommandError("no")
    with pytest.warns(RuntimeWarning, match="set encoded_error") as caught:
        error.declared = ("OutOfStock", b"\x90")
    assert (error.declared, error.encoded_error, caught[0].filename) == (("OutOfStock", b"\x90"), None, __file__)
    del error.declared
    with pytest.deprecated_call():
        assert error.declared is None


def test_a_property_of_a_mixin_may_have_an_old_name():
    """It is also set, although `CommandError` comes first."""

    class Priced:
        declared = property(lambda self: self.cents / 100, lambda self, value: setattr(self, "cents", value * 100))

    class Undervalued(CommandError, Priced):
        pass

    error = Undervalued()
    error.declared = 3
    assert (error.declared, error.cents) == (3, 300)


def test_old_names_of_the_simulator():
    """Setting an old attribute changes the new one."""
    world = sim.World(1)
    with pytest.deprecated_call():
        world.weather.repeat = 0.5
    assert world.conditions.duplicate == 0.5
    with pytest.deprecated_call():
        nodes = [sim.Node(world, Config(node_id=i, bind_addr=f"127.0.0.1:{i}"), machine=KvStateMachine) for i in (1, 2)]
    with pytest.deprecated_call():
        network = sim.Network(world)
    network.isolate(1)
    assert network.is_cut(1, 2)
    for node in nodes:
        node.start()
    with pytest.deprecated_call():
        world.network.dial(nodes[0], 2, nodes[1].address)
    with pytest.deprecated_call():
        connections_of = world.network.connections_of
    world.run_until(lambda: connections_of(2))
    assert world.network.connection(1, 2) in connections_of(2)


def test_old_names_of_the_log():
    """The file system in memory is where the manual of 0.1 said, and a ticket tells that it was interrupted."""
    with pytest.deprecated_call():
        from octopii.walrus.memory_vfs import MemoryFileSystem

    def interrupt(_operation):
        raise KeyboardInterrupt

    vfs = MemoryFileSystem()
    log = walrus.Log("/log", vfs=vfs)
    log.append_for_topic("topic", b"entry")
    ticket = log.begin_sync()
    with pytest.deprecated_call():
        assert (ticket.interrupted, log.is_closed) == (False, False)
    with pytest.deprecated_call():
        assert vfs.list_folder("/") == ["log"]
    vfs.faults.before = interrupt
    with pytest.raises(KeyboardInterrupt):
        ticket.run()
    with pytest.deprecated_call():
        assert ticket.interrupted
    with pytest.deprecated_call():
        assert (
            walrus.TopicStats(first_offset=1, next_offset=3, synced_offset=3, bytes=0, blocks=0, cursors={}).entries
            == 2
        )


def test_lease_until_waits_for_cluster_version_2():
    """It is a date. While a member may run 1.0, the result is that of 1.0."""
    queue, clock = TaskQueueStateMachine(), ManualClock(1000.0)
    queue.use_clock(clock)
    queue.apply(b"SUBMIT\twork")
    assert json.loads(queue.apply(b"DESCRIBE\t1"))["lease_until"] == 0
    queue.apply(b"CLAIM\tworker\t60")
    clock.advance(10)
    task = json.loads(queue.apply(b"DESCRIBE\t1"))
    assert (task.pop("lease_until"), task["lease_left"]) == (1060, 50)
    ClockDriver(queue).set_cluster_version(1, frozenset())
    assert json.loads(queue.apply(b"DESCRIBE\t1")) == task


def test_old_options():
    """They are parsed like the new ones, also with `=`. Values stay as they are, and the help has only new names."""
    serve = get_command(app).get_command(None, "serve")
    new = serve.make_context("serve", ["--data-dir=machine", "--state-machine", "--machine", "--skip-entry", "3"])
    with pytest.deprecated_call():
        old = serve.make_context("serve", ["--wal-dir=machine", "--machine", "--machine", "--skip-index", "3"])
    assert old.params == new.params
    assert "--wal-dir" not in CliRunner().invoke(app, ["serve", "--help"]).output


@pytest.mark.slow
def test_the_old_module_runs_the_command_line():
    """Python's default filters show the warnings, on standard error."""
    command = [sys.executable, "-m", "octopii.cli", "snapshot", "now", "--help"]
    ran = subprocess.run(command, capture_output=True, text=True, check=True)
    assert "--every-node" in ran.stdout
    assert "DeprecationWarning: python -m octopii.cli is deprecated" in ran.stderr
    assert "DeprecationWarning: octopii snapshot now is deprecated: use create" in ran.stderr


@pytest.mark.parametrize("option", [["--log-format", "json"], ["--log-format=json"]])
def test_no_warning_disturbs_json_log_output(option, monkeypatch, recwarn):
    """Each line of it has to be a JSON object."""
    monkeypatch.setattr(sys, "argv", ["octopii", "serve", "--wal-dir", "old", *option])
    context = get_command(app).get_command(None, "serve").make_context("serve", sys.argv[2:])
    assert (str(context.params["data_dir"]), recwarn.list) == ("old", [])


@pytest.mark.slow
def test_modules_that_moved_to_subpackages_keep_their_paths():
    """Editors write such imports. They work as the first statement of a program."""
    program = (
        "from octopii.client.locks import Lock; from octopii.client.limits import ClientLimits; "
        "import octopii.sim.workload; assert octopii.sim.workload.Workload is octopii.sim.Workload; "
        "assert (Lock, ClientLimits) == (octopii.Lock, octopii.ClientLimits)"
    )
    subprocess.run([sys.executable, "-c", program], check=True)
