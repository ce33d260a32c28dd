"""Keeps a job from calling another cluster than its worker's by mistake.

A client without addresses follows OCTOPII_CLUSTER, which may name production while the worker serves a staging cluster.
Addresses cannot tell that, because one cluster has many spellings. So the client compares the ids of the two clusters.
"""

import os
from typing import ClassVar, Final

import msgspec

from octopii.errors import ConfigError
from octopii.jobs.tasks import CURRENT_JOB, WorkerCluster

_INHERITED: Final = "OCTOPII_JOB_CLUSTER"
"""The variable in which the processes that a job starts find its cluster, and the value that OCTOPII_CLUSTER had."""

_decode_inherited: Final = msgspec.json.Decoder(tuple[WorkerCluster, str | None]).decode


class ClusterCheck:
    """The check of one client without addresses."""

    of_process: ClassVar[WorkerCluster | None] = None
    """Set in a process that only runs jobs. It covers the threads that a job starts, which lack the job's context."""

    def __init__(self, address: str) -> None:
        self._address = address
        self._expected: WorkerCluster | None = None
        self._found = b""
        self._inherited: WorkerCluster | None = None
        if text := os.environ.get(_INHERITED):
            cluster, addresses = _decode_inherited(text)
            if addresses == os.environ.get("OCTOPII_CLUSTER"):  # otherwise the job has chosen these addresses
                self._inherited = cluster

    @classmethod
    def claim_process(cls, cluster: WorkerCluster) -> None:
        """Let all further calls of this process, and of those that it starts, count as calls of a job."""
        if cluster != cls.of_process:
            cls.of_process = cluster
            os.environ[_INHERITED] = msgspec.json.encode((cluster, os.environ.get("OCTOPII_CLUSTER"))).decode()

    def before_connecting(self) -> None:
        """Handle the client's first call."""
        self._found = b""

    def before_call(self) -> None:
        """Raise `ConfigError` if a job makes the call, and the client has found another cluster than its worker's."""
        job = CURRENT_JOB.get(None)
        cluster = (self.of_process or self._inherited) if job is None else job._cluster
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
