"""Three traced `octopii serve` processes, each on its own volume, and clients that record what was acknowledged."""

import contextlib
import itertools
import random
import re
import threading
from collections.abc import Callable, Iterator, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

from octopii import BlockingClient, NotApplied, OutcomeUnknown, sql
from tests.chaos.disks import LoopVolume
from tests.checks.tidy import ROOT
from tests.integration.power import ledger
from tests.integration.power.cuts import cut_power
from tests.integration.power.tracing import Trace
from tests.node.cluster import free_addresses
from tests.support.processes import TIMEOUT_SECONDS, Server, close_all
from tests.support.readiness import wait_until_ready
from tests.support.waiting import wait_long

CALL_SECONDS = 2.0
"""Timeout of a call that may fail. It is short, because the test waits for the calls that a cut has interrupted."""

_ALARM = re.compile(r"^.*(?:corrupt|quarantin|had acknowledged|diverged|another history|Traceback).*", re.MULTILINE)
"""Log output of a node that has lost synced data. Its peers would repair it, so clients might never see the loss."""


class Cluster:
    """A cluster whose nodes all lose their power at the same time."""

    def __init__(self, directory: Path, volumes: Sequence[LoopVolume]) -> None:
        self._volumes = volumes
        self._addresses = free_addresses(len(volumes))
        self._members = ",".join(self._addresses)
        self._settings = directory / "settings.toml"
        self._settings.touch()
        self._numbers = itertools.count()
        self._acknowledged = {write: [] for write in (ledger.write_typed, ledger.write_row, ledger.write_key)}
        self._writers: list[Future] = []
        self.traces = [Trace(directory / f"{volume.directory.name}.trace") for volume in volumes]
        self._servers: list[Server] = []
        for address, volume, trace in zip(self._addresses, volumes, self.traces, strict=True):
            arguments = [
                f"--bind={address}",
                f"--members={self._members}",
                f"--data-dir={volume.directory / 'data'}",
                f"--config={self._settings}",
                f"--state-machine={ledger.__name__}:Ledger",
            ]
            # A restart for the hash seed would reset the count of a breakpoint.
            prefix = ["env", "PYTHONHASHSEED=1", *trace.command]
            self._servers.append(Server(arguments, trace.path.with_suffix(".log"), cwd=ROOT, prefix=prefix))

    def configure(self, **settings: int | str) -> None:
        """Choose the settings for all later starts."""
        self._settings.write_text("".join(f"{name} = {value!r}\n" for name, value in settings.items()))

    def spawn(self) -> None:
        """Start all nodes without waiting for them."""
        for server in self._servers:
            server.spawn()

    def start(self) -> None:
        """Start all nodes, and wait until they are ready."""
        self.spawn()
        wait_until_ready([server.as_node(address) for server, address in zip(self._servers, self._addresses)])

    @contextlib.contextmanager
    def writing(self) -> Iterator[None]:
        """Let a client write to each part of the state machine until the end of the block."""
        done = threading.Event()
        with ThreadPoolExecutor(len(self._acknowledged)) as threads:
            self._writers = [threads.submit(self._keep_writing, write, done) for write in self._acknowledged]
            try:
                yield
            finally:
                done.set()
        for writer in self._writers:
            writer.result()

    def wait_for_writes(self, count: int) -> None:
        """Wait until each client has got `count` more acknowledgements."""
        goals = [(numbers, len(numbers) + count) for numbers in self._acknowledged.values()]
        self._wait(lambda: all(len(numbers) >= goal for numbers, goal in goals), "the writes are acknowledged")

    def wait_for_breakpoints(self, count: int) -> None:
        """Wait until `count` nodes have reached their breakpoints."""
        self._wait(lambda: sum(trace.has_stopped() for trace in self.traces) >= count, "the breakpoints are reached")

    def cut_power(self, write_back: random.Random | None = None) -> None:
        """Cut the power of all nodes."""
        cut_power(self._volumes, [server.process for server in self._servers], write_back=write_back)
        self.close()
        for trace in self.traces:
            trace.clear_breakpoint()

    def check(self) -> None:
        """Assert that each acknowledged write is stored once, that the replicas agree, and that all are intact."""
        with BlockingClient(self._members, timeout=TIMEOUT_SECONDS) as client:
            stored = ledger.read_all(client)
            typed = client.call(ledger.Numbers.listed)
        lost = set().union(*self._acknowledged.values()) - set(stored)
        assert not lost, f"acknowledged writes are lost: {sorted(lost)}"
        assert len(stored) == len(set(stored)), "a write was applied twice"

        for address in self._addresses:
            self._wait_for_replica(address, typed)
        alarms = _ALARM.findall(self._log_output())
        assert not alarms, alarms

    def close(self) -> None:
        """Kill all nodes."""
        close_all(self._servers)

    def _keep_writing(self, write: Callable[[BlockingClient, int], None], done: threading.Event) -> None:
        with BlockingClient(self._members, timeout=CALL_SECONDS) as client:
            while not done.is_set():
                number = next(self._numbers)
                with contextlib.suppress(NotApplied, OutcomeUnknown, sql.OperationalError):
                    write(client, number)
                    self._acknowledged[write].append(number)

    def _wait_for_replica(self, address: str, typed: list[int]) -> None:
        def holds() -> bool:
            with contextlib.suppress(NotApplied), BlockingClient(address, timeout=CALL_SECONDS) as client:
                return client.call(ledger.Numbers.listed.options(consistency="stale")) == typed
            return False

        self._wait(holds, f"the node at {address} has the leader's state")

    def _wait(self, condition: Callable[[], bool], what: str) -> None:
        """Wait for a condition, but fail at once if a client or a node has failed."""

        def holds() -> bool:
            for writer in filter(Future.done, self._writers):
                writer.result()
            for server in self._servers:
                assert server.process.poll() is None, f"a node has ended:\n{server.log}"
            return condition()

        wait_long(holds, what, detail=self._log_output)

    def _log_output(self) -> str:
        return "\n".join(server.log for server in self._servers)
