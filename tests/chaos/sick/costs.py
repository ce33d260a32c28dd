"""Measures what a lasting fault costs its callers."""

import asyncio
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, field
from statistics import median

SETTLE_SECONDS = 10.0
"""After this time, a sick node should cost no more than a dead one."""

FAULT_SECONDS = 14.0
"""For how long calls begin. The fault lasts until the last of them has ended."""

CALL_SECONDS = 10.0
"""The default timeout of a client."""

PAUSE_SECONDS = 0.1
"""Time between the calls of one caller."""

Caller = Callable[[], Awaitable[bool]]
"""Makes one call, and returns whether it has succeeded."""


@dataclass
class Cost:
    """The calls of some callers during one kind of fault."""

    failed: int = 0
    seconds: list[float] = field(default_factory=list)
    settled_seconds: list[float] = field(default_factory=list)
    """The calls that ended after `SETTLE_SECONDS`, so a call that hangs from the start counts too."""

    @property
    def settled_ms(self) -> float:
        """The median of those calls."""
        return 1000 * median(self.settled_seconds)

    async def measure(self, callers: Iterable[Caller]) -> None:
        """Add the calls during a fault that has just begun."""
        start = time.monotonic()

        async def repeat(call: Caller) -> None:
            ended = start
            while ended < start + FAULT_SECONDS:
                began = time.monotonic()
                if not await call():
                    self.failed += 1
                ended = time.monotonic()
                self.seconds.append(ended - began)
                if ended > start + SETTLE_SECONDS:
                    self.settled_seconds.append(ended - began)
                await asyncio.sleep(PAUSE_SECONDS)

        await asyncio.gather(*map(repeat, callers))
