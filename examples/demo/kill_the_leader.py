"""Three nodes replicate an order book, and `kill -9` of their leader loses nothing. `octopii demo` runs this.

Customers place numbered orders all the time. The demo kills the leader, another node takes over, and the killed node
restarts. By then the log has been trimmed, so that node catches up by a snapshot. At the end, every acknowledged order
has to be on every node exactly once.
"""

import asyncio
import contextlib
import shutil
import signal
import sys
import time
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

from demo_cluster import STATUS_INTERVAL, Customer, DemoCluster, DemoNode
from orders import OrderBook
from rich.console import Console
from rich.live import Live
from rich.table import Table
from rich.text import Text

STATE_MACHINE = "orders:OrderBook"
CUSTOMER_NAMES = ("ada", "bela", "chen", "dora")
ARTICLES = ("apples", "pears", "plums")

TIMEOUT_SECONDS = 60.0
"""Timeout of each step; if a step takes longer, the demo has failed."""

CALM_PAUSE = 0.2
"""Seconds between the orders of a customer with `keep_running`, so that the host has time for other things."""

RESTART_SECONDS = 5.0
"""Seconds after which a node that somebody has killed starts again."""

PLAIN_INTERVAL = 1.0
"""Seconds between two lines of progress where there is no terminal."""


class Demo:
    """One run of the demo. The nodes keep their data in `directory`; `seconds` pass between two events.

    With `keep_running`, nothing happens but orders, until somebody kills a node or presses Ctrl-C.
    """

    def __init__(self, directory: Path, console: Console, *, seconds: float, keep_running: bool = False) -> None:
        self._console = console
        self._seconds = seconds
        self._keep_running = keep_running
        self._cluster = DemoCluster(
            directory,
            state_machine=STATE_MACHINE,
            program_directory=Path(__file__).parent,
            on_log_line=self._on_log_line,
            has_status_page=keep_running,
        )
        self._customers = [
            Customer(
                name,
                self._cluster.addresses,
                self._order_of(ARTICLES[i % len(ARTICLES)]),
                pause=CALM_PAUSE if keep_running else 0.0,
            )
            for i, name in enumerate(CUSTOMER_NAMES)
        ]
        self._began = time.monotonic()
        self._rate = 0.0
        self._live: Live | None = None
        self._installed: dict[int, str] = {}

    def _order_of(self, article: str) -> Callable[[str, int], bytes]:
        return lambda customer, number: OrderBook.place.encode(customer, number, article)

    # --- output -------------------------------------------------------------------------------------------------

    def _say(self, text: str, style: str = "") -> None:
        self._console.print(Text(f"{time.monotonic() - self._began:5.1f} s  {text}", style))

    def _on_log_line(self, node_id: int, message: str) -> None:
        """Handle a log line of a node: print it if it helps to follow the demo."""
        if "is installing a snapshot" in message:
            self._installed[node_id] = message
        if any(words in message for words in ("created cluster", "is installing a snapshot", "failed", "lags")):
            self._say(f"        {message}", "dim")

    @property
    def _acknowledged(self) -> int:
        return sum(len(customer.acknowledged) for customer in self._customers)

    def _table(self) -> Table:
        table = Table(
            title=f"{self._acknowledged:,} orders acknowledged, {self._rate:,.0f} a second", title_justify="left"
        )
        for heading in ("node", "state", "term", "log", "applied", "snapshot at"):
            table.add_column(heading, justify="left" if heading == "state" else "right", min_width=9)
        for node in self._cluster.nodes.values():
            status = node.status if node.is_responding else None
            if not node.is_running:
                table.add_row(str(node.id), Text("killed", "bold red"), "", "", "", "")
            elif status is None:
                table.add_row(str(node.id), "starting", "", "", "", "")
            else:
                role = Text(status["role"], "bold green" if status["role"] == "leader" else "")
                log = f"{status['first_index']:,} to {status['last_index']:,}"
                numbers = (str(status["term"]), log, f"{status['applied_index']:,}", f"{status['snapshot']['index']:,}")
                table.add_row(str(node.id), role, *numbers)
        return table

    async def _watch(self) -> None:
        """Query and display the nodes' status until cancelled."""
        before, at, shown = self._acknowledged, time.monotonic(), 0.0
        while True:
            await self._cluster.update_status()
            now = time.monotonic()
            self._rate = (self._acknowledged - before) / max(now - at, 1e-3)
            before, at = self._acknowledged, now
            if self._live is not None:
                self._live.update(self._table())
            elif now - shown >= PLAIN_INTERVAL:
                shown = now
                self._say(f"{self._acknowledged:,} orders acknowledged")
            await asyncio.sleep(STATUS_INTERVAL)

    @contextlib.contextmanager
    def _screen(self) -> Iterator[None]:
        """Show a live table below the text on a terminal, and plain lines elsewhere."""
        if not self._console.is_terminal:
            yield
            return
        with Live(self._table(), console=self._console, refresh_per_second=8, transient=True) as live:
            self._live = live
            yield
        self._live = None

    # --- steps --------------------------------------------------------------------------------------------------

    async def run(self) -> bool:
        """Run all steps; returns whether nothing was lost. Raises `TimeoutError` if a step takes too long."""
        loop, this = asyncio.get_running_loop(), asyncio.current_task()
        assert this is not None
        for number in (signal.SIGTERM, signal.SIGHUP):  # the nodes run in sessions of their own and would survive
            loop.add_signal_handler(number, this.cancel)
        others: list[asyncio.Task[None]] = []
        try:
            with self._screen():
                await self._start(others)
                if self._keep_running:
                    await self._restart_killed()
                killed_id = await self._kill_leader()
                await self._bring_back(killed_id)
                await self._finish(*others)
            return await self._verify()
        except TimeoutError:
            for node in self._cluster.nodes.values():
                self._say(f"last log lines of node {node.id}: {' | '.join(node.last_lines)}")
            raise
        finally:
            for task in others:
                task.cancel()
            await asyncio.gather(*others, return_exceptions=True)
            await asyncio.gather(*(customer.close() for customer in self._customers))
            await self._cluster.close()

    async def _start(self, others: list[asyncio.Task[None]]) -> None:
        self._say("Three nodes start, each in its own process:", "bold")
        for node in self._cluster.nodes.values():
            self._say(f"        octopii {' '.join(node.command[:5])} ... --state-machine {STATE_MACHINE}", "dim")
            await self._cluster.start(node.id)
        others.append(asyncio.create_task(self._watch()))
        leader = await self._until(lambda: self._cluster.leader, "no leader was elected")
        self._say(f"Node {leader.id} leads. {len(self._customers)} customers start to place numbered orders.", "bold")
        others += [asyncio.create_task(customer.run()) for customer in self._customers]
        await self._until(lambda: self._acknowledged >= 100, "no orders were acknowledged")
        await asyncio.sleep(self._seconds)

    async def _restart_killed(self) -> None:
        """Say what to try, and start each node again that somebody has killed, until cancelled."""
        addresses = ",".join(self._cluster.addresses)
        self._say("The cluster runs until Ctrl-C. Look at it, or harm it:", "bold")
        for node_id, page in enumerate(self._cluster.status_pages, 1):
            self._say(f"        {page}    # the page of node {node_id}")
        command = "octopii" if shutil.which("octopii") else sys.argv[0]
        self._say(f"        {command} status --watch --cluster {addresses}")
        self._say(f"        kill -9 {self._leader_process()}")
        while True:
            for node in self._cluster.nodes.values():
                if not node.is_running:
                    self._say(f"Node {node.id} was killed. It starts again in {RESTART_SECONDS:g} s.", "bold red")
                    await asyncio.sleep(RESTART_SECONDS)
                    await node.kill()  # reads the rest of its output
                    await self._cluster.start(node.id)
            await asyncio.sleep(STATUS_INTERVAL)

    def _leader_process(self) -> str:
        leader = self._cluster.leader
        return f"{leader.process_id}    # node {leader.id}, the leader" if leader is not None else "PID"

    async def _kill_leader(self) -> int:
        leader: DemoNode = await self._until(lambda: self._cluster.leader, "there is no leader")
        self._say(
            f"kill -9 of node {leader.id}, the leader, with {self._acknowledged:,} orders acknowledged.", "bold red"
        )
        await leader.kill()
        killed = time.monotonic()
        successor = await self._until(lambda: self._cluster.leader, "no new leader was elected")
        await self._until(
            lambda: all(customer.last_acknowledged > killed + 0.001 for customer in self._customers) or None,
            "no further orders were acknowledged",
        )
        first = min(customer.last_acknowledged for customer in self._customers) - killed
        self._say(
            f"Node {successor.id} leads; every customer is served again, {first:.1f} s after the kill.", "bold green"
        )
        await asyncio.sleep(self._seconds)
        return leader.id

    async def _bring_back(self, killed_id: int) -> None:
        node = self._cluster.nodes[killed_id]
        last = int(node.status["last_index"])
        await self._until(
            lambda: self._cluster.leader if self._log_begins() > last + 1 else None, "the log was not trimmed"
        )
        self._say(
            f"Node {killed_id} restarts. Its log ends at about {last:,}, and the leader's log now begins at "
            f"{self._log_begins():,}, so it needs a snapshot.",
            "bold",
        )
        await self._cluster.start(killed_id)
        await self._until(lambda: self._installed.get(killed_id), f"node {killed_id} received no snapshot")
        await self._until(lambda: self._has_caught_up(killed_id) or None, f"node {killed_id} did not catch up")
        self._say(f"Node {killed_id} has caught up, by a snapshot and the log after it.", "bold green")
        await asyncio.sleep(self._seconds)

    def _log_begins(self) -> int:
        leader = self._cluster.leader
        return int(leader.status["first_index"]) if leader is not None else 0

    def _has_caught_up(self, node_id: int) -> bool:
        node, leader = self._cluster.nodes[node_id], self._cluster.leader
        if leader is None or not node.is_responding:
            return False
        return int(node.status["applied_index"]) + 100 >= int(leader.status["applied_index"])

    async def _finish(self, watching: asyncio.Task[None], *writing: asyncio.Task[None]) -> None:
        self._say("The customers stop.", "bold")
        for customer in self._customers:
            customer.stop()
        await asyncio.wait_for(asyncio.gather(*writing), TIMEOUT_SECONDS)
        watching.cancel()  # its last status may be older than the last orders
        await asyncio.wait([watching])
        await self._until(self._all_equal, "the nodes did not reach the same log index", fresh=True)

    def _all_equal(self) -> bool:
        nodes = self._cluster.nodes.values()
        if not all(node.is_responding for node in nodes):
            return False
        ends = {(node.status["last_index"], node.status["applied_index"]) for node in nodes}
        return len(ends) == 1 and all(last == applied for last, applied in ends)

    async def _until(self, condition: Callable[[], Any], otherwise: str, *, fresh: bool = False) -> Any:
        """Wait until the condition returns something, and return that; raises `TimeoutError` with `otherwise`.

        With `fresh`, query the nodes each time instead of using their last known status.
        """
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            if fresh:
                await self._cluster.update_status()
            if found := condition():
                return found
            if time.monotonic() > deadline:
                raise TimeoutError(otherwise)
            await asyncio.sleep(0.02)

    # --- result -------------------------------------------------------------------------------------------------

    async def _verify(self) -> bool:
        """Compare the acknowledged orders with the state of each node's own replica."""
        acknowledged = {customer.name: customer.acknowledged for customer in self._customers}
        unknown = {customer.name: customer.unknown for customer in self._customers}
        table = Table(box=None, pad_edge=False)
        for heading in ("", "orders applied", "lost", "applied twice", "never placed", "checksum of the book"):
            table.add_column(heading, justify="left" if not heading else "right")
        passed, checksums = True, set()
        for node in self._cluster.nodes.values():
            audit = OrderBook.audit.decode(await node.query(OrderBook.audit.encode()))
            lost, unexpected = compare(acknowledged, unknown, audit.ranges)
            passed = passed and not (lost or unexpected or audit.repeated)
            checksums.add(audit.checksum)
            numbers = (f"{n:,}" for n in (audit.orders, lost, audit.repeated, unexpected))
            table.add_row(f"node {node.id}", *numbers, f"{audit.checksum:08x}")
        count = sum(map(len, unknown.values()))
        self._console.print(f"\n{self._acknowledged:,} orders were acknowledged; {count:,} have an unknown outcome.\n")
        self._console.print(table)
        passed = passed and len(checksums) == 1
        if passed:
            self._console.print("\nlost 0, applied twice 0, and all three order books are equal.", style="bold green")
        else:
            self._console.print("\nThe nodes do not have exactly the acknowledged orders.", style="bold red")
        return passed


def compare(
    placed: dict[str, set[int]], unknown: dict[str, set[int]], found: dict[str, list[tuple[int, int]]]
) -> tuple[int, int]:
    """Return the number of acknowledged orders that are missing, and of orders that were never placed."""
    lost = unexpected = 0
    for name in placed.keys() | found.keys():
        there = {number for first, last in found.get(name, []) for number in range(first, last + 1)}
        acknowledged = placed.get(name, set())
        lost += len(acknowledged - there)
        unexpected += len(there - acknowledged - unknown.get(name, set()))
    return lost, unexpected
