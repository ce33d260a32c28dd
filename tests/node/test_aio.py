"""Syncs by the kernel, without a thread."""

import asyncio
import errno
import os
import platform
import struct
import sys
from pathlib import Path
from typing import Any, cast

import pytest

from octopii import OctopiiNode, OutcomeUnknown
from octopii.node import driver
from octopii.node.aio import KernelSync
from octopii.node.workers import SyncThreads
from octopii.replica.disk.storage import LogStore
from octopii.walrus import Log, SyncTicket
from tests.node.cluster import TIMEOUT, Cluster
from tests.support.waiting import until

pytestmark = pytest.mark.skipif(sys.platform != "linux", reason="needs Linux")


async def run(sync: KernelSync, ticket: SyncTicket) -> bool:
    """Run a ticket; returns whether the kernel took it."""
    done = asyncio.get_running_loop().create_future()
    if not sync.submit(ticket, lambda ticket, error: done.set_result((ticket, error))):
        return False
    assert await asyncio.wait_for(done, 10.0) == (ticket, None)
    return True


def test_a_sync_makes_entries_durable(tmp_path: Path) -> None:
    """The log gets the same ticket back as from a thread, and has nothing left to sync."""

    async def syncs() -> None:
        sync = KernelSync(asyncio.get_running_loop())
        with Log(tmp_path / "log") as log:
            for number in range(3):
                log.append_for_topic("topic", b"%d" % number)
                ticket = log.begin_sync()
                assert ticket is not None
                assert await run(sync, ticket)
                log.finish_sync(ticket)
                assert not log.has_unsynced
        sync.close()

    asyncio.run(syncs())


class Disk:
    """Stands between nodes and the kernel, which runs every sync. Delays or changes what the kernel reports."""

    def __init__(self, monkeypatch):
        self.errno = 0
        self.failing_command = None
        """The syncs that start once the log has this command fail with `errno`."""
        self._has_command = self._is_failing = False
        self.is_slow = self.is_holding = False
        self.is_refusing = False
        self.thread_syncs = 0
        create, on_signal, on_thread = KernelSync.__init__, KernelSync._on_signal, SyncThreads.submit
        append = LogStore.append

        def append_and_look(store, entries):
            append(store, entries)
            if self.failing_command is not None and any(self.failing_command in entry.data for entry in entries):
                self._has_command = True

        def create_with_faults(sync, loop):
            create(sync, loop)
            real = sync._system_call

            def system_call(number, *arguments):
                if number is sync._submit[0]:
                    self._is_failing = self._has_command
                    if self.is_refusing:
                        return -1
                result = real(number, *arguments)
                if self._is_failing and self.errno and number is sync._get_event[0]:
                    struct.pack_into("<q", sync._event, 16, -self.errno)  # `res` of `struct io_event`
                return result

            sync._system_call = system_call

        def on_signal_late(sync):
            self.is_holding = self.is_slow
            if self.is_holding:
                sync._loop.remove_reader(sync._signal)
                sync._loop.call_later(0.01, sync._loop.add_reader, sync._signal, sync._on_signal)
            else:
                on_signal(sync)

        def count(*arguments):
            self.thread_syncs += 1
            on_thread(*arguments)

        monkeypatch.setattr(LogStore, "append", append_and_look)
        monkeypatch.setattr(KernelSync, "__init__", create_with_faults)
        monkeypatch.setattr(KernelSync, "_on_signal", on_signal_late)
        monkeypatch.setattr(SyncThreads, "submit", count)


def test_a_slow_sync_delays_writes_and_nothing_else(tmp_path, monkeypatch, caplog):
    """No write is acknowledged before its sync ends. The node serves reads meanwhile, and warns afterwards."""
    disk = Disk(monkeypatch)
    monkeypatch.setattr(driver, "SLOW_SYNC_SECONDS", 0.1)

    async def main():
        # A node does not blame its disk for a pause of its process that is longer than a quarter of this timeout.
        async with OctopiiNode(Cluster(tmp_path, 1).config(1, election_timeout=TIMEOUT)) as node:
            await node.propose(b"SET a 1", timeout=TIMEOUT)
            disk.is_slow = True
            first = asyncio.create_task(node.propose(b"SET a 2", timeout=TIMEOUT))
            await until(lambda: disk.is_holding, "the kernel has the sync")
            second = asyncio.create_task(node.propose(b"SET a 3", timeout=TIMEOUT))
            done, _ = await asyncio.wait([first, second], timeout=0.15)
            seen = await node.query(b"GET a", consistency="stale", timeout=TIMEOUT)
            disk.is_slow = False
            assert (done, seen) == (set(), b"1")
            assert await asyncio.gather(first, second) == [b"OK", b"OK"]
            assert await node.query(b"GET a", timeout=TIMEOUT) == b"3"

    asyncio.run(main())
    assert "a sync of the log took" in caplog.text


@pytest.mark.parametrize("code", [errno.EIO, errno.ENOSPC], ids=errno.errorcode.get)
def test_a_failed_sync_acknowledges_nothing_and_stops_the_node(tmp_path, monkeypatch, code):
    """The failure names the error of the disk. The node starts again with what it had acknowledged."""
    disk, config = Disk(monkeypatch), Cluster(tmp_path, 1).config(1)

    async def main():
        async with OctopiiNode(config) as node:
            await node.propose(b"SET a 1", timeout=TIMEOUT)
            # Not just the next sync: that may be a checkpoint's, and stop the node before it gets the command.
            disk.errno, disk.failing_command = code, b"SET b 2"
            with pytest.raises(OutcomeUnknown):
                await node.propose(b"SET b 2", timeout=TIMEOUT)
            await until(lambda: node.failure is not None, "the node has failed")
            assert os.strerror(code) in str(node.failure)
        disk.errno = 0
        async with OctopiiNode(config) as node:
            assert await node.query(b"GET a", timeout=TIMEOUT) == b"1"

    asyncio.run(main())


def test_a_thread_runs_the_sync_that_the_kernel_refuses(tmp_path, monkeypatch):
    """Kernels before 4.18 refuse every sync, and others one now and then. The next one goes to the kernel again."""
    disk = Disk(monkeypatch)

    async def main():
        async with OctopiiNode(Cluster(tmp_path, 1).config(1)) as node:
            await node.propose(b"SET a 1", timeout=TIMEOUT)
            for is_refusing in (True, False):
                # On the node's thread, so that this does not fall into the start of a checkpoint's sync.
                node._thread.run_on_driver(lambda _driver, value=is_refusing: setattr(disk, "is_refusing", value))
                before = disk.thread_syncs
                assert await node.propose(b"SET a 2", timeout=TIMEOUT) == b"OK"
                assert (disk.thread_syncs > before) == is_refusing

    asyncio.run(main())


@pytest.mark.parametrize(
    ("built_for", "kernel", "largest_size"),
    [
        ("i386-linux-gnu", "x86_64", 2**31 - 1),
        ("x86_64-linux-gnux32", "x86_64", 2**31 - 1),
        ("arm-linux-gnueabihf", "aarch64", 2**31 - 1),
        ("riscv64-linux-gnu", "x86_64", 2**63 - 1),
        ("", "x86_64", 2**63 - 1),
    ],
)
def test_other_interpreters_use_threads(monkeypatch, built_for, kernel, largest_size):
    """The same numbers mean other system calls there, whatever the kernel is. So none of them is made."""
    monkeypatch.setattr(sys.implementation, "_multiarch", built_for, raising=False)
    monkeypatch.setattr(sys, "maxsize", largest_size)
    monkeypatch.setattr(platform, "machine", lambda: kernel)
    with pytest.raises(OSError, match="need a 64-bit Python"):
        KernelSync(cast(Any, None))


def test_a_fork_after_the_close_leaves_other_files_alone(tmp_path: Path) -> None:
    """The next file gets the number of the closed descriptor. A forked process must not replace it."""

    async def main() -> None:
        sync = KernelSync(asyncio.get_running_loop())
        sync.close()
        descriptor = os.open(tmp_path / "file", os.O_CREAT | os.O_WRONLY)
        sync.leave_to_parent()
        os.write(descriptor, b"kept")
        os.close(descriptor)

    asyncio.run(main())
    assert (tmp_path / "file").read_bytes() == b"kept"
