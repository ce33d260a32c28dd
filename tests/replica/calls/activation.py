"""Wraps a transactional class in other state machines, and restores a simulated cluster from a backup."""

from octopii.backup.restore import bootstrap_from_file
from octopii.machines import (
    CompositeStateMachine,
    IncrementalStateMachine,
    InstrumentedStateMachine,
    ShardedStateMachine,
)
from octopii.typed import TypedStateMachine, command
from octopii.typed.transactional import is_active
from tests.replica.clusters import Cluster


class Plain(TypedStateMachine, transactional=False):
    history: str = ""

    @command
    def note(self) -> str:
        self.history += "T" if is_active(self) else "-"
        return self.history


def parts(**factories):
    return lambda: CompositeStateMachine(factories)


WRAPPERS = {
    "alone": (b"", lambda cls: cls),
    "composite": (b"a:b:", lambda cls: parts(a=parts(b=cls, c=Plain))),
    "sharded": (b"", lambda cls: lambda: ShardedStateMachine(shards=2, factory=cls, key_of=lambda _: b"key")),
    "incremental": (b"", lambda cls: lambda: IncrementalStateMachine(cls)),
    "instrumented": (b"", lambda cls: lambda: InstrumentedStateMachine(cls(), timer=float)),
}


def restored(backup, program, members=3):
    cluster = Cluster(2, members=members, start=False)
    first = cluster.nodes[1]
    file = first.vfs.open("/backup", create=True)
    file.write_at(backup, 0)
    file.close()
    bootstrap_from_file(first.config, "/backup", vfs=first.vfs, storage_id=b"s" * 16, cluster_id=b"c" * 16)
    for node in cluster.nodes.values():
        node.state_machine_factory = program
        node.start()
    return cluster
