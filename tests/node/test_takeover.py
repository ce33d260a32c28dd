"""A cluster gets another class: its first one, or a composite that contains the one that it has."""

import os
import subprocess
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from types import SimpleNamespace

import pytest

from octopii import (
    BlockingClient,
    BlockingNode,
    CommandError,
    Config,
    ConfigError,
    IdempotencyKeyReused,
    StateMachine,
    TypedStateMachine,
    command,
    sql,
)
from octopii.client.api import operations
from octopii.machines import CompositeStateMachine, KvStateMachine
from octopii.machines.predecessors import restore_from_other_class
from octopii.program import Program
from octopii.replica.disk.compatibility import EMPTY_DEFAULT_BYTES, check_takeover
from octopii.testing.cluster import FAST_SETTINGS, LocalCluster
from tests.cli.processes import invoke
from tests.releases.programs import PROGRAMS
from tests.releases.stored import running, unpack_for_use
from tests.sql.shop import Shop, Stock, ping
from tests.support.mixed_releases import releases  # noqa: F401  (a fixture)
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

EMPTY = memoryview(b"".join(KvStateMachine().snapshot()()))


@pytest.fixture(params=[True, False], ids=["named", "unnamed"])
def config(request, tmp_path):
    """One node, with and without rolling deploys."""
    settings = FAST_SETTINGS | {"rolling_deploys": request.param}
    return Config(bind_addr="127.0.0.1:0", data_dir=tmp_path, is_initial_leader=True, **settings)


def test_a_node_of_keys_and_jobs_gets_a_class_and_then_sql(config):
    """It keeps all that it has, and needs no option. A call that the default has rejected stays rejected."""
    with BlockingNode(config) as node:
        node.kv.put("limit", "10")
        job = node.enqueue(ping)
        with pytest.raises(CommandError):
            node.propose(Stock.add.encode())
    with BlockingNode(config, Stock()) as node:
        assert node.call(Stock.add) == 1
    with BlockingNode(config, Shop()) as node:
        sql.connect(node, autocommit=True).execute("CREATE TABLE t (n)")
        assert (node.call(Stock.add), node.kv.get("limit").value, node.jobs.list()[0].id) == (2, b"10", job.id)
    with pytest.raises(ConfigError, match="belongs to state machine Shop, not Stock"):
        BlockingNode(config, Stock()).start()


def test_values_in_the_default_are_never_dropped(config, monkeypatch):
    """They are noticed in the log and in a snapshot, and the remedy of each error works."""
    with monkeypatch.context() as patch, BlockingNode(config) as node:
        patch.setattr(node._thread.driver.replica.snapshots.snapshotter, "begin_at_stop", lambda: False)
        node.propose(b"SET a 1")
    for renamed_from in ("", "KvStateMachine"):
        with pytest.raises(ConfigError, match="commands that no snapshot includes; start KvStateMachine, take a snap"):
            BlockingNode(config, Stock(), renamed_from=renamed_from).start()
    with BlockingNode(config) as node:
        assert node.query(b"GET a") == b"1"
    with pytest.raises(ConfigError, match="stored with SET; to keep them, start a CompositeStateMachine"):
        BlockingNode(config, Stock()).start()
    with BlockingNode(config, CompositeStateMachine({"stock": Stock, "kv": KvStateMachine})) as node:
        assert (node.query(b"kv:GET a"), node.call(Stock.add)) == (b"1", 1)


class Blob(StateMachine):
    """It takes any bytes for a snapshot of its own."""

    data = b""

    def apply(self, command):
        self.data += command
        return self.data

    def snapshot(self):
        return self.data

    def restore(self, data):
        self.data = bytes(data)


def follow_default(state_machine, data, *, is_initial=True, is_standby=True):
    return restore_from_other_class(
        state_machine, writer="KvStateMachine", version=1, data=data, is_initial=is_initial, is_standby=is_standby
    )


def test_only_an_initial_state_stands_for_the_empty_default():
    """No class gets to misread that snapshot. A subclass of the default restores it as always."""
    assert len(EMPTY) == EMPTY_DEFAULT_BYTES
    blob = Blob()
    assert follow_default(blob, EMPTY)
    with pytest.raises(ValueError, match="restart this node"):
        follow_default(blob, EMPTY, is_initial=False)
    filled = type("Filled", (KvStateMachine,), {})()
    filled.apply(b"SET a 1")
    assert not follow_default(filled, EMPTY)
    assert (blob.data, len(filled)) == (b"", 0)


def test_a_standby_does_not_misread_the_values_of_the_default():
    """Its own directory had no snapshot with them. A class that was renamed at a stop gets them, as in 1.1."""
    default = KvStateMachine()
    default.apply(b"SET a 1")
    data = memoryview(b"".join(default.snapshot()()))
    with pytest.raises(ValueError, match="stored with SET"):
        follow_default(Blob(), data)
    follow_default(renamed := Blob(), data, is_standby=False)
    assert renamed.data == data


def test_a_snapshot_without_a_class_is_not_taken_over():
    """The new class would take it for its own."""
    snapshot = SimpleNamespace(state_machine="", state_size=EMPTY_DEFAULT_BYTES)
    program, identity = Program(name="Blob"), SimpleNamespace(state_machine="KvStateMachine", renamed_to="")
    with pytest.raises(ConfigError, match="does not name its class; start KvStateMachine, take a snapshot"):
        check_takeover(program, identity, directory="data", snapshot=snapshot, log=[], is_alone=True, is_named=False)


def test_a_small_class_with_the_name_of_the_default_is_not_empty(config):
    """Its directory does not pass to another class."""
    with BlockingNode(config, type("KvStateMachine", (Blob,), {})()) as node:
        node.propose(b"1")
    with pytest.raises(ConfigError, match="belongs to state machine KvStateMachine, not Blob"):
        BlockingNode(config, Blob()).start()


def test_an_idempotency_key_outlasts_the_move_into_a_composite(config):
    """The repetition gets the first result, although it names a part now. A call of another part does not."""
    once = Stock.add.options(idempotency_key="k")
    with BlockingNode(config, Stock()) as node:
        assert node.call(once) == 1
    with BlockingNode(config, CompositeStateMachine({"stock": Stock, "visits": Visits})) as node:
        assert (node.call(once), node.call(Stock.get)) == (1, 1)
        with pytest.raises(IdempotencyKeyReused):
            node.call(Visits.add.options(idempotency_key="k"))


def test_a_composite_does_not_guess_which_part_inherits():
    """Two parts have the class that has written the snapshot."""
    twice = CompositeStateMachine({"a": Stock, "b": Stock})
    with pytest.raises(ValueError, match="exactly one part has that class"):
        restore_from_other_class(
            twice, writer="Stock", version=1, data=memoryview(bytes(99)), is_initial=True, is_standby=False
        )


# --- three nodes ------------------------------------------------------------------------------------------------------


class Rollout(LocalCluster):
    """Three nodes that are restarted one by one."""

    def __init__(self, first, directory, **settings):
        self.create = first
        super().__init__(lambda: self.create(), directory=directory, **settings)

    def roll(self, create, *node_ids):
        """Restart nodes with a class, each when the one before it is ready."""
        wait_until(lambda: all(node.status["deploy"]["active_program"] for node in self.nodes.values()))
        self.create = create
        for node_id in node_ids:
            self.restart(node_id)
            wait_until(lambda: not any(node.status["not_ready"] for node in self.nodes.values()))


def test_a_rolling_restart_adds_sql_and_then_a_class(tmp_path):
    """The first attempt at each goes back half-way. A connection that writes meanwhile loses nothing."""
    with Rollout(KvStateMachine, tmp_path) as cluster, ThreadPoolExecutor(1) as pool:
        cluster.client.kv.put("limit", "10")
        db, done = sql.connect(cluster.client, transactions="locking", timeout=60), threading.Event()
        cluster.roll(sql.SqliteStateMachine, 3)
        with pytest.raises(sql.InterfaceError, match="restart its nodes one by one"):
            db.execute("CREATE TABLE t (n)")
        cluster.roll(KvStateMachine, 3)
        cluster.roll(sql.SqliteStateMachine, 3, 2, 1)
        db.execute("CREATE TABLE t (n)")

        def write():
            count = 0
            while not done.wait(0.02):
                with db:
                    db.execute("INSERT INTO t VALUES (1)")
                    db.enqueue(ping)
                count += 1
            return count

        written = pool.submit(write)
        try:
            cluster.roll(Shop, 3)
            cluster.roll(sql.SqliteStateMachine, 3)
            cluster.roll(Shop, 3, 2, 1)
        finally:
            done.set()
        assert written.result() == next(db.execute("SELECT count(*) FROM t"))[0] == len(cluster.client.jobs.list()) > 0
        assert (cluster.client.call(Stock.add), cluster.client.kv.get("limit").value) == (1, b"10")


def test_a_rolling_restart_puts_a_class_into_a_composite(tmp_path):
    """Its callers find it after each step, at whichever node they have begun, and also with an idempotency key."""
    with Rollout(Stock, tmp_path) as cluster, ExitStack() as stack:
        clients = [stack.enter_context(BlockingClient(address)) for address in cluster.addresses.values()]
        counts = []
        for node_id in (cluster.leader.id % 3 + 1, (cluster.leader.id + 1) % 3 + 1, cluster.leader.id):
            cluster.roll(Shop, node_id)
            counts += [client.call(Stock.add) for client in clients]
            counts += [
                node.call(Stock.add.options(idempotency_key=f"{node_id}-{node.id}")) for node in cluster.nodes.values()
            ]
            assert [node.call(Stock.get) for node in cluster.nodes.values()] == [len(counts)] * 3
        assert counts == list(range(1, 19))


class Visits(TypedStateMachine, transactional=False):
    """Its command has the same name as that of `Stock`."""

    @command
    def add(self) -> int:
        return -1


def test_a_call_of_a_new_part_never_reaches_the_earlier_class(tmp_path):
    """A standby has the part already, but the active program rejects the call."""
    with Rollout(Stock, tmp_path) as cluster:
        cluster.roll(lambda: CompositeStateMachine({"stock": Stock, "visits": Visits}), 3)
        with pytest.raises(CommandError):
            cluster.nodes[3].call(Visits.add)
        assert cluster.nodes[3].call(Stock.add) == 1


class Books(Stock, transactional=True):
    """A class whose base becomes a part of its own."""


def test_a_call_of_a_new_part_never_reaches_its_earlier_subclass(tmp_path):
    """The active program would take it for a call of the subclass."""
    with Rollout(Books, tmp_path) as cluster:
        cluster.roll(lambda: CompositeStateMachine({"books": Books, "stock": Stock}), 3)
        with pytest.raises(CommandError):
            cluster.nodes[3].call(Stock.add)
        assert cluster.client.call(Stock.get) == 0


def test_a_call_follows_a_switch_that_comes_before_its_repetition(tmp_path, monkeypatch):
    """It is rejected by both programs, and then applied once."""
    find = operations.find_active_prefix

    async def find_and_switch(*arguments):
        prefix = await find(*arguments)
        if not prefix:
            cluster.roll(Shop, 2, 1)
        return prefix

    with Rollout(Stock, tmp_path) as cluster:
        cluster.roll(Shop, 3)
        monkeypatch.setattr(operations, "find_active_prefix", find_and_switch)
        assert cluster.nodes[3].call(Stock.add) == 1


def test_a_value_that_is_stored_during_the_rollout_stops_it(tmp_path):
    """The standby had found the default empty. The old program goes on, with the value."""
    with Rollout(KvStateMachine, tmp_path) as cluster:
        cluster.roll(Stock, 3)
        cluster.client.propose(b"SET a 1")
        assert cluster.nodes[2].query(b"GET a") == b"1"  # so its last snapshot has the value
        with pytest.raises(ConfigError, match="stored with SET"):
            cluster.restart(2)
        cluster.create = KvStateMachine
        cluster.restart(2, 3)
        assert cluster.client.query(b"GET a") == b"1"


def test_a_standby_that_has_missed_a_value_stops_at_its_snapshot(tmp_path):
    """It was killed, so only its log has the value. Its class would accept the bytes of the snapshot."""
    with Rollout(KvStateMachine, tmp_path) as cluster:
        cluster.roll(Blob, 3)
        cluster.client.propose(b"SET a 1")
        cluster.kill(2)
        cluster.restart(2)
        wait_until(lambda: any("stored with SET" in str(node.status["failure"]) for node in cluster.nodes.values()))
        cluster.create = KvStateMachine
        cluster.restart(2, 3)
        assert cluster.client.query(b"GET a") == b"1"


def test_members_without_rolling_deploys_take_over_all_at_once(tmp_path):
    """One alone could acknowledge a command that the others reject."""
    with LocalCluster(directory=tmp_path, rolling_deploys=False) as cluster:
        cluster.client.kv.put("limit", "10")
        configs = [cluster._config(node_id) for node_id in cluster.addresses]
    with pytest.raises(ConfigError, match="stop all and start each with --renamed-from KvStateMachine"):
        BlockingNode(configs[0], Stock()).start()
    with ExitStack() as stack:
        nodes = [BlockingNode(config, Stock(), renamed_from="KvStateMachine") for config in configs]
        for node in nodes:
            node.start()
            stack.callback(node.shutdown)
        assert [node.call(Stock.add) for node in nodes] == [1, 2, 3]


def test_members_take_over_one_by_one_once_they_have_rolling_deploys(tmp_path):
    """That is the other remedy of the refusal."""
    with LocalCluster(directory=tmp_path, rolling_deploys=False) as cluster:
        cluster.client.kv.put("limit", "10")
        config = cluster._config(1).replace(rolling_deploys=True)
    with pytest.raises(ConfigError, match="first run KvStateMachine on all members"):
        BlockingNode(config, Stock()).start()
    with Rollout(KvStateMachine, tmp_path) as cluster:
        cluster.roll(Stock, 3, 2, 1)
        assert cluster.client.call(Stock.add) == 1


@pytest.mark.parametrize(("release", "name"), [("1.0", "typed"), ("1.1", "sql-and-keys")])
def test_the_data_of_a_release_moves_into_a_composite(tmp_path, release, name):
    """Octopii is upgraded first, and the class changes in the next deploy."""
    values, program = unpack_for_use(release, name, "stopped", tmp_path), PROGRAMS[name]
    with running(program.create, tmp_path) as cluster:
        wait_until(lambda: all(node.status["deploy"]["active_program"] for node in cluster.nodes.values()))
    with running(lambda: CompositeStateMachine({"new": Stock, "old": program.create}), tmp_path) as cluster:
        assert (program.read(cluster.leader), cluster.client.call(Stock.add)) == (values, 1)


OLD_NODE = """
import os, sys
from octopii import BlockingNode, Config
from octopii.machines import KvStateMachine

with BlockingNode(Config(bind_addr="127.0.0.1:0", data_dir="data", is_initial_leader=True), KvStateMachine()) as node:
    node.kv.put("before", "1")
    node.force_snapshot()
    node.kv.put("after", "2")
    if sys.argv[1] == "set":
        node.propose(b"SET a 1")
    os._exit(0)
"""


@pytest.mark.parametrize("release", ["1.0", "1.1"])
@pytest.mark.parametrize("use", ["keys", "set"])
def test_a_killed_default_node_of_a_release_gets_sql(tmp_path, releases, release, use):  # noqa: F811
    """It keeps the keys in its snapshot and its log. With a value in the default, it refuses."""
    environment = os.environ | releases[release]
    subprocess.run([sys.executable, "-c", OLD_NODE, use], cwd=tmp_path, env=environment, check=True, timeout=60)
    config = Config(bind_addr="127.0.0.1:0", data_dir=tmp_path / "data", **FAST_SETTINGS)
    if use == "set":
        with pytest.raises(ConfigError, match="commands that no snapshot includes"):
            BlockingNode(config, sql.SqliteStateMachine()).start()
        return
    with BlockingNode(config, sql.SqliteStateMachine()) as node:
        sql.connect(node, autocommit=True).execute("CREATE TABLE t (n)")
        assert [node.kv.get(key).value for key in ("before", "after")] == [b"1", b"2"]


def test_an_archive_follows_a_takeover(config, tmp_path_factory):
    """What the new class has done can be read from the archive that the default has begun."""
    archive = tmp_path_factory.mktemp("archive")
    config = config.replace(archive=str(archive))
    with BlockingNode(config) as node:
        node.kv.put("limit", "10")
        wait_until(lambda: any(each.is_file() for each in archive.rglob("*")))
    with BlockingNode(config, Stock()) as node:
        for _ in range(41):
            node.call(Stock.add)
        arguments = ["state", archive, "--state-machine", f"{Stock.__module__}:Stock"]
        wait_until(lambda: b"41" in invoke(*arguments).stdout)
