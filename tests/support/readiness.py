"""When a cluster of `octopii serve` processes is ready for a test.

A successful call does not tell: two of three nodes already answer, while the third may restart with the cluster's
hash seed. So each node is asked for its own status, which has the reasons that `/readyz` would give.
"""

import signal
import subprocess
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Any

from octopii import BlockingClient, ClientLimits, ConnectionSettings, NotApplied, OutcomeUnknown
from octopii.cli.exit_codes import EXIT_BUG, EXIT_CORRUPT, EXIT_FAILED, EXIT_LOG
from tests.support.waiting import SlowStart, wait_long

STATUS_SECONDS = 5.0
"""Timeout of one request for a status. Between two requests, the wait notices a node that has exited."""

CRASH_CODES = (EXIT_BUG, EXIT_CORRUPT, EXIT_FAILED, EXIT_LOG, -signal.SIGABRT, -signal.SIGBUS, -signal.SIGSEGV)

ONE_NODE = ClientLimits(connection=ConnectionSettings(follow_leader=False, retry_unreachable=False))


@dataclass(frozen=True)
class NodeProcess:
    """A node that a test waits for."""

    address: str
    process: subprocess.Popen[Any]
    read_log: Callable[[], str]

    def assert_running(self) -> None:
        """Fail with the log output if the node has exited, so that a crash is not taken for a timeout."""
        code = self.process.poll()
        assert code is None, f"the node at {self.address} has exited with status {code}:\n{self.read_log()}"


def has_crashed_unnoticed(process: subprocess.Popen[Any]) -> bool:
    """Whether a process has crashed, and no test has asked for its exit status. Its callers only see a timeout."""
    return process.returncode is None and process.poll() in CRASH_CODES


def why_not_ready(status: dict[str, Any]) -> str:
    """Return why the node with this status is not a voter that can serve and has caught up; empty if it is."""
    if status["not_ready"]:
        return "; ".join(status["not_ready"])
    if status["id"] not in status["conf_state"]["voters"]:
        return "it is not a voter"
    return "" if status["caught_up"] else "it has not caught up"


def wait_until_ready(nodes: Sequence[NodeProcess], **tls: Any) -> None:
    """Wait until all nodes are ready, and fail at once if a node exits. `tls` has the TLS arguments of a client."""

    def are_ready() -> bool:
        has_reason = any(_ask_why_not_ready(node.address, tls) for node in nodes)
        for node in nodes:
            node.assert_running()
        return not has_reason

    def describe(node: NodeProcess) -> str:
        return f"{node.address}: {_ask_why_not_ready(node.address, tls) or 'ready'}\n{node.read_log()}"

    wait_long(are_ready, "all nodes are ready", detail=lambda: "\n".join(map(describe, nodes)), error=SlowStart)


def _ask_why_not_ready(address: str, tls: dict[str, Any]) -> str:
    try:
        with BlockingClient(address, timeout=STATUS_SECONDS, limits=ONE_NODE, **tls) as client:
            return why_not_ready(client.node_status())
    except (NotApplied, OutcomeUnknown) as error:
        return f"it does not answer: {error}"
