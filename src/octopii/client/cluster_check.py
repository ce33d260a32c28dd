"""Keeps a job from calling another cluster than its worker's by mistake.

A client without addresses follows OCTOPII_CLUSTER, which may name production while the worker serves a staging cluster.
Addresses cannot tell that, because one cluster has many spellings. So the client compares the ids of the two clusters.
"""

from typing import ClassVar

from octopii.errors import ConfigError
from octopii.jobs.tasks import CURRENT_JOB, WorkerCluster


class ClusterCheck:
    """The check of one client without addresses."""

    of_process: ClassVar[WorkerCluster | None] = None
    """Set in a process that only runs jobs. It covers the threads that a job starts, which lack the job's context."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._expected: WorkerCluster | None = None
        self._found = b""

    def before_connecting(self) -> None:
        """Handle the client's first call."""
        self._found = b""

    def before_call(self) -> None:
        """Raise `ConfigError` if a job makes the call, and the client has found another cluster than its worker's."""
        job = CURRENT_JOB.get(None)
        cluster = self.of_process if job is None else job._cluster
        if cluster is None:
            if self._found:  # the program around an embedded worker may use the client, although a job may not
                self._expected = None
            return
        # Before the first handshake, it is left to `on_handshake` to fail the call. That may happen on another thread
        # at any time, so this expectation has to be set before the id is read again.
        if not self._found:
            self._expected = cluster
        if error := self._compare(cluster):
            raise error

    def on_handshake(self, cluster_id: bytes) -> ConfigError | None:
        """Return the error for all waiting calls, if a node belongs to another cluster than a job expects."""
        self._found = cluster_id or self._found
        return None if self._expected is None else self._compare(self._expected)

    def _compare(self, expected: WorkerCluster) -> ConfigError | None:
        if self._found in (b"", expected.id):
            return None
        return ConfigError(
            f"a job's client without addresses has found cluster {self._found.hex()} at {self._address}, from "
            f"OCTOPII_CLUSTER, but its worker serves cluster {expected.id.hex()} at {expected.address}; correct the "
            "variable, or pass the addresses to the client if the job is meant to call that other cluster",
            field="addresses",
        )
