"""What a worker and its child process send each other over a socket: a length of four bytes, and then MessagePack.

    parent: Start    child: Ready or CannotStart, once; then for each job Began, perhaps Overdue, and Ended

A child exits when its parent closes the socket.
"""

from typing import Final, TypeAlias

import msgspec

from octopii.jobs.messages import ClaimedJob, Outcome
from octopii.jobs.tasks import WorkerCluster

LENGTH_BYTES = 4


class Start(msgspec.Struct):
    """The child has to run this job."""

    job: ClaimedJob
    cluster: WorkerCluster


class Ready(msgspec.Struct, tag=True):
    """The child has imported these tasks, and has so much memory."""

    tasks: list[str]
    resident_bytes: int


class CannotStart(msgspec.Struct, tag=True):
    """The child exits, for this reason."""

    reason: str


class Began(msgspec.Struct, tag=True):
    """The job is about to run. If the child dies before this message, the job is not to blame."""


class Overdue(msgspec.Struct, tag=True):
    """The timeout has passed, and the code stands here."""

    stack: str


class Ended(msgspec.Struct, tag=True):
    """The job's code has ended, and the child now has so much memory."""

    outcome: Outcome | None
    resident_bytes: int


ChildMessage: TypeAlias = Ready | CannotStart | Began | Overdue | Ended

decode_child_message: Final = msgspec.msgpack.Decoder(ChildMessage).decode


def encode_message(message: msgspec.Struct) -> bytes:
    """Return a message with its length."""
    body = msgspec.msgpack.encode(message)
    return len(body).to_bytes(LENGTH_BYTES) + body
