"""Batches that come from a generator, which may change an entry after it has yielded it."""

import asyncio
from collections.abc import Iterator
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from octopii.walrus import AsyncWalrus, NoFsync, Walrus


@pytest.fixture
def log(tmp_path: Path) -> Iterator[Walrus]:
    """An empty log."""
    with Walrus(tmp_path / "log", fsync_schedule=NoFsync()) as opened:
        yield opened


def refilled(records: list[bytes]) -> Iterator[bytearray]:
    """Yield each record in the same buffer, as a loop around `readinto` does."""
    buffer = bytearray()
    for record in records:
        buffer[:] = record
        yield buffer


@pytest.mark.parametrize("wrap", [iter, partial(map, bytes)], ids=["buffers", "bytes"])
def test_extend_stores_each_filling_of_a_reused_buffer(log: Walrus, wrap: Any) -> None:
    """An entry has the bytes that the buffer had when the generator yielded it."""
    log.extend("t", wrap(refilled([b"a", b"bb", b"c"])))
    assert [entry.data for entry in log.read("t")] == [b"a", b"bb", b"c"]


def test_replace_from_stores_each_filling_of_a_reused_buffer(log: Walrus) -> None:
    """That also holds for views of the buffer."""
    log.extend("t", [b"kept", b"dropped"])
    log.replace_from("t", 1, map(memoryview, refilled([b"a", b"b"])))
    assert [entry.data for entry in log.read("t")] == [b"kept", b"a", b"b"]


def test_extend_in_asyncio_stores_each_filling_of_a_reused_buffer(tmp_path: Path) -> None:
    """`AsyncWalrus` copies each entry before it asks for the next one."""

    async def run() -> list[bytes]:
        async with AsyncWalrus(tmp_path / "log") as log:
            await log.extend("t", refilled([b"a", b"b"]))
            return [entry.data async for entry in log.read("t")]

    assert asyncio.run(run()) == [b"a", b"b"]


def test_extend_stores_nothing_of_a_generator_that_yields_a_number(log: Walrus) -> None:
    """`bytes(7)` would be seven zeros."""
    with pytest.raises(TypeError, match="has to be bytes, not int"):
        log.extend("t", iter([b"a", 7]))
    assert "t" not in log
