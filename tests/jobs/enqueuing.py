"""A state machine whose commands enqueue jobs, and an applier that runs it without a cluster."""

from octopii import CommandError, StateMachine, task
from octopii.jobs.limits import JobLimits
from octopii.raft.messages import NORMAL, Entry
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import ApplyWork
from octopii.store.built_in import BuiltInState
from octopii.version import CLUSTER_VERSION
from octopii.wire import entries


@task(name="note")
def note(text: str) -> None:
    """Does nothing."""


class Raw(StateMachine):
    """Enqueues each word of a command, and fails at "fail"."""

    task = note

    def apply(self, command: bytes) -> bytes:
        """Enqueue."""
        for word in command.decode().split():
            if word == "fail":
                raise CommandError("failed")
            self.task.enqueue(word)
        return b"done"

    def compact(self) -> None:
        """Enqueue, too."""
        self.task.enqueue("compacted")

    def snapshot(self) -> bytes:
        """There is no state."""
        return b""

    def restore(self, data: memoryview) -> None:
        """There is no state."""


class Replica:
    """An applier with one session."""

    def __init__(self, state_machine, version=CLUSTER_VERSION, **limits):
        self.applier = Applier(
            state_machine, timer=lambda: 0.0, create_built_in=lambda: BuiltInState(job_limits=JobLimits(**limits))
        )
        self._sequence = 0
        self._session = self.run(entries.OpenSession(nonce=bytes(16), ttl_ns=10**12, max_sessions=1)).opened[0].session
        self.run(entries.ActivateClusterVersion(version))

    def run(self, item):
        """Apply an entry."""
        data = entries.encode_entry(entries.EntryPayload(self.applier.state.time, [item]))
        return self.applier.run(ApplyWork([Entry(1, self.applier.state.index + 1, NORMAL, data)], {}))

    def call(self, command, kind=entries.CommandBatch):
        """Apply a command."""
        self._sequence += 1
        self.run(kind(session=self._session, base_sequence=self._sequence, acked=self._sequence, commands=[command]))

    @property
    def texts(self):
        """The argument of each job."""
        return [
            note._decode_arguments(job.arguments)["text"]
            for job in self.applier.state.built_in.jobs.index.jobs.values()
        ]
