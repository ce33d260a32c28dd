"""A simulated rollout with a pre-copy: a class beside a database, under writes to both."""

import json
import random
import shutil
import tempfile
import weakref
from contextlib import closing
from dataclasses import dataclass
from functools import cache, cached_property

import msgspec
from msgspec.structs import replace

from octopii import CommandError, StateMachine, command, migrates, query, sql, task
from octopii.backup.directory_history import DirectoryHistory
from octopii.machines import CompositeStateMachine
from octopii.replica.apply.applier import Applier
from octopii.replica.deploy import phases, switch
from octopii.sql.messages import Execute, Read, Statement, encode
from octopii.walrus.inspect import ReadOnlyLog
from tests.replica.deploy.rollouts import Shop, shop, start, states
from tests.replica.deploys import halted, outcome, result, running

MOMENTS = {
    "loading": lambda standing: standing.precopy.term,
    "catching up": lambda standing: standing.is_following,
    "hold": lambda standing: standing.active.held_at,
    "complete": lambda standing: standing.copied_at,
    "switch": lambda standing: standing.active.name == "b",
    "release": lambda standing: standing.active.name == "b" and not standing.active.held_at,
}


def prolong_catching_up(monkeypatch):
    """Let the standbys follow for a while. With a small state, they would catch up at once."""

    def find_phase(facts):
        return phases.find_phase(replace(facts, recent=max(facts.recent, facts.precopy.began_at + 40)))

    monkeypatch.setattr(switch, "find_phase", find_phase)
    monkeypatch.setattr(switch, "HOLD_SECONDS", 2.0)


@task(name="precopied receipt")
def receipt(order: str) -> None:
    """Stand for any job."""


@dataclass
class Tally:
    seen: str = ""


@cache  # a node hashes the source of each class that it has not seen
def typed(mark, version=1):
    """Return a class that writes its mark, enqueues jobs, rejects some orders, and has an untracked write."""

    class Orders(shop(mark)):
        snapshot_version = version
        tallies: list[Tally] = [Tally()]

        @command
        def order(self, count: int) -> str:
            receipt.enqueue(f"{mark}{count}")
            if (count + ord(mark)) % 5 == 0:
                raise CommandError("sold out")
            # A snapshot that is being written can get this write too early, so repeating it must do no harm.
            object.__setattr__(self.tallies[0], "seen", f"{self.tallies[0].seen} {mark}{count}")
            self.orders.append(f"{mark}{count}")
            return self.orders[-1]

        @query
        def listed(self) -> list[str]:
            assert set(self.tallies[0].seen.split()) == set(self.orders)
            return list(self.orders)

        if version > 1:
            keep = migrates(from_version=1)(lambda self, state: state)

    return Orders


@cache
def on_bytes(mark):
    """Return a class that takes the same calls without being typed."""

    class Orders(StateMachine):
        def __init__(self):
            self.orders = []

        def apply(self, command):
            self.orders.append(f"{mark}{len(self.orders)}")
            receipt.enqueue(self.orders[-1])
            return msgspec.msgpack.encode(self.orders[-1])

        def query(self, command):
            return msgspec.msgpack.encode(self.orders)

        def snapshot(self):
            return json.dumps(self.orders).encode()

        def restore(self, data):
            self.orders = json.loads(bytes(data))

    return Orders


@cache
def program(orders, price=abs):
    """Return the factory of a composite whose statements can call `price`."""

    class Sales(sql.SqliteStateMachine):
        sql_functions = [sql.Function("price", price, arguments=1)]

        @cached_property
        def scratch_dir(self):
            path = tempfile.mkdtemp(prefix="octopii-test-")
            weakref.finalize(self, shutil.rmtree, path)
            return path

    return lambda: CompositeStateMachine({"orders": orders, "db": Sales})


def statements(*texts):
    return b"db:" + encode(Execute(list(map(Statement, texts))))


class Rollout:
    """A cluster with the program "a". Keywords replace the programs."""

    probe = b"orders:" + Shop.listed.encode()
    """A query that each node has to answer at the end."""

    def __init__(self, seed=1, members=3, settings=None, **programs):
        self.rng = random.Random(seed)
        self.programs = {code: program(typed(code)) for code in "abc"} | programs
        options = {"code": "a", "seed": seed, "rolling_deploys": True}
        self.cluster = cluster = running(*[self.programs["a"]] * members, **options | (settings or {}))
        self.nodes, self.world = cluster.nodes, cluster.world
        self.world.always_precopies = True
        for node in self.nodes.values():
            node.replica.deploy.switch.min_ahead_bytes = 0
        self.world.run_until(lambda: set(states(cluster)) == {"active"})
        self._prepare()
        self.clients = [cluster.client(at=each) for each in self.nodes]
        self.orders, self.sales = [], []
        self.further_statements = ()
        self.has_copied = False
        """Whether a pre-copy has completed the state of a node."""

    def _prepare(self):
        result(self.cluster, statements("CREATE TABLE sale (number, price)", "CREATE TABLE last AS SELECT 0 AS price"))

    def start(self, node_id, code, **settings):
        start(self.cluster, node_id, code, self.programs[code], **settings)

    def begin(self):
        """Give a majority the program "b"."""
        for node_id in list(self.nodes)[len(self.nodes) // 2 :]:
            self.run(0.1)
            self.start(node_id, "b")

    def standings(self):
        return [node.replica.deploy.standby.standing for node in self.nodes.values() if node.up]

    def run(self, seconds, until=lambda standing: False):
        """Write until the standing of some node meets a condition, and return whether one has."""
        end = self.world.now + seconds

        def is_met():
            self.has_copied |= any(each.copied_at for each in self.standings())
            return any(map(until, self.standings()))

        while self.world.now < end and not is_met():
            self._write()
            pause_ends = self.world.now + 0.02
            self.world.run_until(lambda at=pause_ends: is_met() or self.world.now >= at)
        return is_met()

    def _write(self):
        client, number = self.rng.choice(self.clients), len(self.orders)
        insert = f"INSERT INTO sale VALUES ({number}, price({number})) RETURNING *"
        self.orders.append(client.propose(b"orders:" + Shop.order.encode(number), timeout=300.0))
        self.sales.append(client.propose(statements(*self.further_statements, insert), timeout=300.0))

    def switch(self, seconds=5.0):
        """Write until "b" takes commands."""
        assert self.run(seconds, lambda each: each.active.name == "b" and not each.active.held_at)

    def strike_twice(self):
        """At two moments of the deploy, let nodes stop, be killed or lose power, and come back with any program."""
        rng = self.rng
        nodes = list(self.nodes.values())
        for moment in sorted(rng.sample(list(MOMENTS), 2), key=list(MOMENTS).index):
            self.run(3.0, MOMENTS[moment])
            self.world.run(rng.choice([0, 0, 0.002, 0.05]))
            victims = rng.sample(nodes, rng.choice([1, 1, 2, len(nodes)]))
            codes = rng.choice(["", "b", "abc"])
            for node in victims:
                rng.choice([node.kill, node.crash, node.stop])()
            for node in victims:
                self.start(node.id, rng.choice([node.release.code, node.release.code, *codes]))

    def finish(self):
        """Give all nodes the program "b", as an operator would, and check each of them."""
        for _ in range(40):
            if any(node.replica.deploy.switch.problem for node in self.nodes.values()):
                active = max((each.active for each in self.standings()), key=lambda each: each.since)
                self.start(self.rng.choice(list(self.nodes)), active.name)
            elif others := [each for each, node in self.nodes.items() if node.release.code != "b"]:
                self.start(others[0], "b")
            elif set(states(self.cluster)) == {"active"}:
                break
            self.world.run(2.0)
        self.check_nodes()

    def check_nodes(self):
        """Wait for all calls, and check each node."""
        self.cluster.wait(*self.orders, *self.sales)
        assert not halted(self.cluster)
        for node_id, node in self.nodes.items():
            assert outcome(self.cluster, self.probe, at=node_id).error is None
            self.check(node.applier)

    def check(self, applier):
        """Compare orders, jobs and rows with what the callers were told."""
        machine = applier.state_machine
        told = sorted(Shop.order.decode(each.result[0]) for each in self.orders if type(each.result[0]) is bytes)
        assert sorted(Shop.listed.decode(machine.query(b"orders:" + Shop.listed.encode()))) == told
        jobs = applier.state.built_in.jobs.index.jobs.values()
        assert sorted(msgspec.msgpack.decode(each.arguments)["order"] for each in jobs) == told
        rows = [row for each in self.sales for row in rows_of(each.result[0])]
        assert select(machine, "SELECT * FROM sale ORDER BY number") == rows


def deployed(rollout):
    rollout.begin()
    rollout.switch()
    rollout.run(0.1)
    rollout.finish()
    return rollout


def export(rollout, node_id, factory, code="b", until=None, *, accepts_replay=False, skip_entries=frozenset()):
    node = rollout.nodes[node_id]
    described = replace(node.replica.directory.program, code=code)
    applier = Applier(factory(), timer=float, skip_entries=skip_entries)
    with closing(ReadOnlyLog(f"/node-{node_id}", vfs=node.vfs)) as log:
        history = DirectoryHistory(log, f"/node-{node_id}", vfs=node.vfs)
        history.accepts_replay = accepts_replay
        history.check_replay(described, lambda: Applier(factory(), timer=float), until)
        if until is None:
            history.load_newest(applier, described)
        else:
            history.load(applier, until, lambda *_: None)
    return applier


def rows_of(reply):
    return msgspec.msgpack.decode(reply)[2]


def select(machine, text):
    return rows_of(machine.query(b"db:" + encode(Read(Statement(text)))))
