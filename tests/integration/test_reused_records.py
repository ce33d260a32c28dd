"""Standbys keep records in real and simulated deploys, and each such state equals a fresh load."""

import dataclasses
import os
from pathlib import Path

import pytest

from octopii import BlockingClient, TypedStateMachine, command, query
from octopii.sim import Simulation, Workload
from tests.integration.rollouts import Customer, Rollout, assert_all_have, marks, release, wait_for
from tests.support.sampling import sample
from tests.typed.checked_reuse import checking_reuse

pytestmark = [pytest.mark.integration, pytest.mark.timeout(300)]

WITH_RECORDS = """
import dataclasses, traceback
from tests.typed.checked_reuse import checking_reuse

@dataclasses.dataclass
class Entry:
    texts: list[str]
    {field}

class Shop(Shop):
    entries: dict[int, Entry] = {{key: Entry([]) for key in range(2000)}}

    @command
    def order(self, number: int) -> str:
        self.orders.append(MARK + str(number))
        self.entries[number % 1000].texts.append(self.orders[-1])
        return self.orders[-1]

def report(kept):
    way = "pre-copy" if "restore_rest" in (each.name for each in traceback.extract_stack()) else "snapshot"
    with open({path!r}, "a") as file:
        print(way if kept >= 1000 else "wrong", file=file)

checking_reuse(report).start()
"""


@pytest.mark.parametrize("way", ["snapshot", "pre-copy"])
def test_real_standbys_keep_records_with_a_new_field_after_an_aborted_deploy(tmp_path, way):
    """One node gets the new program and goes back, before all get it. Large keys make a pre-copy worthwhile."""
    reports = tmp_path / "reports"
    base = {"PYTHONPATH": str(Path(__file__).parents[2])}
    old, new = (
        release(tmp_path, mark, suffix=WITH_RECORDS.format(field=field, path=str(reports)), base=base)
        for mark, field in (("a", ""), ("b", "channel: str = 'web'"))
    )
    with Rollout(tmp_path) as cluster, BlockingClient(cluster.cluster, timeout=60) as client:
        cluster.create(old)
        for key in range(20 if way == "pre-copy" else 0):
            client.kv.put(str(key), os.urandom(256 << 10))
        with Customer(client) as customer:
            for node_id, program in (3, new), (3, old), (3, new), (2, new), (1, new):
                cluster.restart(node_id, program)
                customer.wait_for_orders()
        wait_for(cluster.states, ["active"] * 3)
        assert marks(customer.accepted) == "ab"
        assert_all_have(cluster, customer.accepted)
    assert way in reports.read_text()
    assert "wrong" not in reports.read_text()


@dataclasses.dataclass
class Basket:
    items: list[int]


class Baskets(TypedStateMachine, transactional=True):
    baskets: dict[int, Basket]

    @command
    def add(self, key: int, item: int) -> int:
        if item == 0:
            self.baskets.pop(key, None)
        self.baskets.setdefault(key, Basket([])).items.append(item)
        return sum(self.baskets[key].items)

    @query
    def count(self) -> int:
        return len(self.baskets)


class Shopping(Workload):
    def command(self, rng):
        return Baskets.add.encode(rng.randrange(200), rng.randrange(5))

    def query(self, rng):
        return Baskets.count.encode()


@pytest.mark.parametrize("seeds", sample([range(4), range(4, 12)], integration=[range(4)]))
def test_simulated_standbys_keep_records_under_faults(seeds):
    """The simulator also compares each member with a reference that never restores."""
    kept = []
    with checking_reuse(kept.append):
        for seed in seeds:
            simulation = Simulation(Baskets, workload=Shopping, seed=seed, profile="rollouts")
            simulation.store_uses = ()
            simulation.run()
    assert kept
    assert all(kept)
