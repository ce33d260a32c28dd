"""Shards that keep files."""

from octopii.machines import KvStateMachine, ShardedStateMachine
from octopii.testing.runs import StateMachineRunner
from octopii.typed.parts import retire


def test_restore_retires_the_shards_that_it_replaces():
    """A database deletes its file then."""

    class Shard(KvStateMachine):
        pass

    retired = []
    retire.register(Shard, retired.append)
    sharded = ShardedStateMachine(shards=2, factory=Shard)
    sharded.restore(memoryview(StateMachineRunner(lambda: sharded).snapshot()))
    assert len(retired) == 2
