"""The application in the image: a state machine, a task, and a program that writes until it is stopped."""

import itertools
import os
import signal
import sys
import time
from pathlib import Path

from octopii import BlockingClient, TypedStateMachine, command, query, task

PAUSE_SECONDS = 0.1
"""Time between two writes, which leaves the processors to the cluster."""

TIMEOUT_SECONDS = 60.0


class Ledger(TypedStateMachine, transactional=False):
    """A list of numbers, in which a lost or a repeated write shows."""

    numbers: list[int]
    restored_by: str = ""

    @command
    def append(self, number: int) -> None:
        """Append a number."""
        self.numbers.append(number)

    @query
    def read(self) -> tuple[str, list[int]]:
        """Return the host that replies, and its numbers."""
        return os.environ["HOSTNAME"], list(self.numbers)

    def restore(self, data: memoryview) -> None:
        """Restore a snapshot. On the host LEDGER_SLOW_HOST, this takes until the file `restored` exists.

        With LEDGER_BUG, it `fails`, or gives each host a state that `differs`.
        """
        if os.environ.get("LEDGER_SLOW_HOST") == os.environ["HOSTNAME"]:
            print("restoring", flush=True)
            while not Path("restored").exists():
                time.sleep(PAUSE_SECONDS)
        if os.environ.get("LEDGER_BUG") == "fails":
            raise ValueError("a bug in the migration")
        super().restore(data)
        if os.environ.get("LEDGER_BUG") == "differs":
            self.restored_by = os.environ["HOSTNAME"]


@task(every=1)
def greet() -> None:
    """Show in the output of a worker that it runs tasks."""
    print("hello from a task", flush=True)


def write() -> None:
    """Append 0, 1, 2 and so on, and print each number that is acknowledged. Any error ends the program."""
    signal.signal(signal.SIGTERM, lambda _number, _frame: sys.exit())
    with BlockingClient(timeout=TIMEOUT_SECONDS) as client:
        for number in itertools.count():
            client.call(Ledger.append, number)
            print("acknowledged", number, flush=True)
            time.sleep(PAUSE_SECONDS)


def check(count: int, addresses: dict[str, str]) -> None:
    """Check that each host has its own copy of the first writes, and each of its writes once."""
    deadline = time.monotonic() + TIMEOUT_SECONDS
    for host, address in addresses.items():
        os.environ["OCTOPII_CLUSTER"] = address
        replier, numbers = "", list[int]()
        while replier != host or len(numbers) < count:  # a node may lag, and a client may go on to the leader
            assert time.monotonic() < deadline, (host, replier, len(numbers))
            with BlockingClient(timeout=TIMEOUT_SECONDS) as client:
                replier, numbers = client.call(Ledger.read.options(consistency="stale"))
        assert numbers == list(range(len(numbers))), (host, numbers)
