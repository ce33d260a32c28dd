"""Tells `octopii dev` why its node does not serve, as a field of the notices that systemd would get.

The node's thread sends the field itself, because `octopii serve` reports only between the start and the stop.
"""

import contextlib
import socket
from collections.abc import Mapping

from octopii.base.advice import CAUSE_FIELD, DEV_VARIABLE, DevCause
from octopii.replica.apply.work import FailureCause
from octopii.replica.replica import Replica


class DevNotifier:
    """Sends each change of the cause. It does nothing unless `octopii dev` has started the node."""

    def __init__(self, environment: Mapping[str, str]) -> None:
        self._address = environment.get("NOTIFY_SOCKET", "") if DEV_VARIABLE in environment else ""
        self._sent = DevCause.NONE

    def send(self, cause: DevCause) -> None:
        """Report the cause. If the socket is full, the next call tries again."""
        if not self._address or cause is self._sent:
            return
        with contextlib.suppress(OSError), socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM) as sender:
            sender.sendto(f"{CAUSE_FIELD}={cause}".encode(), socket.MSG_DONTWAIT, self._address)
            self._sent = cause


def find_cause(replica: Replica) -> DevCause:
    """Return why a replica does not serve."""
    availability = replica.availability
    if availability.failure is not None and availability.failure.cause is FailureCause.SNAPSHOT:
        return DevCause.SNAPSHOT
    if availability.waits_for_dev:
        return DevCause.REPLAY

    # `octopii dev` may end the node for the other causes, so the user must have got the advice first.
    logged = replica.status.warnings.logged
    if "stalled" in logged and availability.stall is not None and availability.stall.needs_restart:
        return DevCause.BLOCKED
    return DevCause.HALTED if "apply" in logged else DevCause.NONE
