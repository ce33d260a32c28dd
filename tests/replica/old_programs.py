"""Programs whose data an earlier release writes for `test_old_data.py`. Release 1.0 has to import this file too."""

import enum
import json
import os
from pathlib import Path
from unittest import mock

import octopii
from octopii import StateMachine, TypedStateMachine, command, query
from octopii.machines import CompositeStateMachine
from octopii.testing.cluster import LocalCluster


def finish(values):
    """Print what the release has answered, and end without the snapshot that a clean stop would take."""
    print(json.dumps(values), flush=True)
    os._exit(0)


# --- a restore that replaces the clock --------------------------------------------------------------------------------


class Visits(StateMachine):
    """Keeps the time of each visit, and replaces its `__dict__` in `restore`."""

    def __init__(self):
        self.times = []

    def apply(self, command):
        self.times.append(self.clock.now())
        return json.dumps(self.times).encode()

    def snapshot(self):
        return json.dumps({"times": self.times}).encode()

    def restore(self, data):
        self.__dict__ = json.loads(bytes(data))


class ClockAsText(Visits):
    def snapshot(self):
        return json.dumps(self.__dict__, default=lambda value: "unknown").encode()


def visits_as_part():
    return CompositeStateMachine({"visits": Visits})


def visit(cluster):
    return json.loads(cluster.client.propose(b"visits:one"))


def visit_around_a_restore(directory, name):
    with LocalCluster(globals()[name], nodes=1, directory=directory) as cluster:
        visit(cluster)
    with LocalCluster(globals()[name], nodes=1, directory=directory) as cluster:
        finish(visit(cluster))


def save_the_clock_as_text(directory):
    with LocalCluster(ClockAsText, nodes=1, directory=directory) as cluster:
        times = visit(cluster)
    finish(times)


# --- a migration that compares an enum with a name --------------------------------------------------------------------


class Status(enum.StrEnum):
    OPEN = "open"
    PAID = "paid"


def shops():
    """Return a class, and its next version, whose migration drops the paid order by mistake."""

    class Shop(TypedStateMachine, transactional=True):
        statuses: list[Status]

        @command
        def add(self, status: Status) -> list[Status]:
            self.statuses.append(status)
            return list(self.statuses)

    first = Shop

    class Shop(first):
        snapshot_version = 2

        @octopii.migrates(from_version=1)
        def keep(self, state):
            return state | {"statuses": [each for each in state["statuses"] if each == Status.PAID]}

    return first, Shop


def deploy_the_mistake(directory):
    first, second = shops()
    with LocalCluster(first, nodes=1, directory=directory, rolling_deploys=True, program="a") as cluster:
        cluster.client.call(first.add, Status.PAID)
    with (
        mock.patch("octopii.replica.snapshot.snapshotter.Snapshotter.can_begin", False),
        LocalCluster(second, nodes=1, directory=directory, rolling_deploys=True, program="b") as cluster,
    ):
        finish(cluster.client.call(second.add, Status.OPEN))


# --- a part without a call --------------------------------------------------------------------------------------------


CHOICE = {} if octopii.__version__.startswith("1.0") else {"transactional": False}  # 1.0 knows no keyword


class Site(TypedStateMachine, **CHOICE):
    visits: int = 0

    @command
    def visit(self) -> int:
        self.visits += 1
        return self.visits

    @query
    def read(self) -> int:
        return self.visits


def two_sites():
    return CompositeStateMachine({"one": Site, "two": Site})


def visit_one_site(directory):
    with LocalCluster(two_sites, directory=Path(directory)) as cluster:
        visits = Site.visit.decode(cluster.client.propose(b"one:" + Site.visit.encode()))
        for node in cluster.nodes.values():
            node.read_index()
            node.force_snapshot()
        finish(visits)
