"""Shards that keep files."""

from types import SimpleNamespace

from octopii.machine_api.database import HasDatabase
from octopii.machines import KvStateMachine, ShardedStateMachine
from octopii.testing.runs import StateMachineRunner


def test_restore_retires_the_shards_that_it_replaces():
    """A database deletes its file then."""
    retired = []

    class Shard(KvStateMachine, HasDatabase):
        def _octopii_database(self):
            return SimpleNamespace(retire=lambda: retired.append(self))

    sharded = ShardedStateMachine(shards=2, factory=Shard)
    sharded.restore(memoryview(StateMachineRunner(lambda: sharded).snapshot()))
    assert len(retired) == 2
