"""Runs with many calls and many bytes: memory and disk use stay constant, and a follower catches up from the disk."""

import gc
import os
import resource
from pathlib import Path

import pytest

from octopii.machines import KvStateMachine
from octopii.raft import Entry, EntryKind, Snapshot
from octopii.replica.disk.storage import LogStore
from octopii.state_machine import StateMachine
from octopii.walrus import Log, NoFsync
from octopii.walrus.filesystem import RealFileSystem
from tests.replica.direct import Direct
from tests.support.linux import require_linux

MIB = 1 << 20
GROUP = 100


def resident_bytes() -> int:
    """Return the memory of this process."""
    require_linux("/proc")
    gc.collect()
    pages = int(Path("/proc/self/statm").read_text().split()[1])
    return pages * resource.getpagesize()


def disk_bytes(directory: Path) -> int:
    """Return the size of all files below a directory."""
    return sum(path.stat().st_blocks * 512 for path in directory.rglob("*") if path.is_file())


def run_long(
    directory: Path, *, commands: int, value_bytes: int, settings: dict[str, object]
) -> tuple[list[int], list[int]]:
    """Write 1,000 keys repeatedly on three replicas. Returns memory and disk use at ten moments, in bytes."""
    cluster = Direct(directory, [KvStateMachine() for _ in range(3)], fsync_schedule=NoFsync(), **settings)
    memory, disk, value = [], [], b"v" * value_bytes
    for group in range(commands // GROUP):
        first = group * GROUP
        results = cluster.propose([b"SET key-%d %d%b" % (n % 1000, n, value) for n in range(first, first + GROUP)])
        assert results == [b"OK"] * GROUP
        if group % 100 == 0:
            cluster.tick()
        if (group + 1) % (commands // GROUP // 10) == 0:
            memory.append(resident_bytes())
            disk.append(disk_bytes(directory))
    cluster.tick()
    cluster.tick()  # the followers learn that the last receipt is committed
    newest = [node.replica.directory.snapshots.newest for node in cluster.nodes.values()]
    assert all(manifest is not None and manifest.index > commands // GROUP // 2 for manifest in newest)
    assert len({node.applier.state.index for node in cluster.nodes.values()}) == 1
    cluster.close()
    return memory, disk


def show(what: str, values: list[int]) -> None:
    """Print a row of sizes."""
    print(f"{what}: {' '.join(f'{value / MIB:.1f}' for value in values)} MiB")


@pytest.mark.integration
def test_disk_is_flat_over_many_commands(tmp_path: Path) -> None:
    """Snapshots let the log be trimmed, so ten times as many commands need no more space."""
    settings: dict[str, object] = {"snapshot_every_entries": 10, "log_keep_entries": 5}
    memory, disk = run_long(tmp_path, commands=10_000, value_bytes=1000, settings=settings)
    show("memory", memory)
    show("disk", disk)
    assert max(disk[5:]) <= max(disk[:5])


@pytest.mark.heavy
@pytest.mark.timeout(0)
def test_memory_and_disk_are_flat_over_a_million_commands(tmp_path: Path) -> None:
    """Neither grows after the first tenth, on three replicas with snapshots."""
    settings: dict[str, object] = {"snapshot_every_entries": 500, "log_keep_entries": 100, "entry_cache_bytes": 4 * MIB}
    memory, disk = run_long(tmp_path, commands=1_000_000, value_bytes=100, settings=settings)
    show("memory", memory)
    show("disk", disk)
    assert max(memory[1:]) - memory[0] < 32 * MIB
    assert max(disk[5:]) <= max(disk[:5]) + 4 * MIB


def write_log(directory: Path, *, size: int, entry_bytes: int) -> tuple[Log, LogStore]:
    """Write a log of this many bytes, of which almost nothing is cached."""
    log = Log(str(directory), vfs=RealFileSystem(), fsync_schedule=NoFsync(), max_entry_bytes=8 * MIB)
    store = LogStore(log, prefix="g", cache_bytes=0, newest_snapshot=Snapshot)
    data = os.urandom(entry_bytes)
    batch = max(1, MIB // entry_bytes)
    for first in range(1, size // entry_bytes + 1, batch):
        store.append([Entry(1, first + n, EntryKind.NORMAL, data) for n in range(batch)])
    return log, store


def read_all(store: LogStore) -> int:
    """Read a log as a leader does for a follower, one message at a time. Returns the number of bytes."""
    size, index = 0, store.first_index()
    while index <= store.last_index():
        entries = store.entries(index, store.last_index() + 1, MIB)
        assert entries[0].index == index
        size += sum([len(entry.data) for entry in entries])
        index = entries[-1].index + 1
    return size


@pytest.mark.slow
@pytest.mark.parametrize("entry_bytes", [100, 4096, 65_536])
def test_entries_are_read_back_from_disk(tmp_path: Path, entry_bytes: int) -> None:
    """Entries that are not cached are read in order."""
    log, store = write_log(tmp_path / "log", size=5 * MIB, entry_bytes=entry_bytes)
    assert read_all(store) == entry_bytes * store.last_index()
    log.close()


def bytes_read() -> int:
    """Return how many bytes this process has read from files."""
    require_linux("/proc")
    counters = dict(line.split(": ") for line in Path("/proc/self/io").read_text().splitlines())
    return int(counters["rchar"])


@pytest.mark.heavy
@pytest.mark.timeout(0)
@pytest.mark.parametrize("entry_bytes", [4096, 65_536, MIB])
def test_catching_up_reads_little_more_than_the_entries(tmp_path: Path, entry_bytes: int) -> None:
    """Each entry has the commands of one sync, as for a follower that catches up."""
    log, store = write_log(tmp_path / "log", size=128 * MIB, entry_bytes=entry_bytes)
    before = bytes_read()
    size = read_all(store)
    ratio = (bytes_read() - before) / size
    log.close()
    assert 0.9 < ratio < 1.25  # the newest entry may come from memory


class Sink(StateMachine):
    """Counts commands, and does not store them."""

    def __init__(self) -> None:
        self.size = 0

    def apply(self, command: bytes) -> bytes:
        """Count."""
        self.size += len(command)
        return b""

    def snapshot(self) -> bytes:
        """Return the count."""
        return b"%d" % self.size

    def restore(self, data: memoryview) -> None:
        """Restore the count."""
        self.size = int(bytes(data))


def test_a_follower_catches_up_from_the_leaders_disk(tmp_path: Path) -> None:
    """None of the entries that it has missed is in the leader's cache."""
    size = 4 * MIB
    sinks = [Sink() for _ in range(3)]
    cluster = Direct(tmp_path, [*sinks], fsync_schedule=NoFsync(), entry_cache_bytes=0, snapshot_every_entries=1 << 30)
    command = bytes(64 << 10)
    cluster.propose([command])
    cluster.tick()
    cluster.tick()  # the followers learn that the last receipt is committed
    assert cluster.leader is not None
    late = next(node_id for node_id, node in cluster.nodes.items() if node is not cluster.leader)
    cluster.cut(late)
    for _ in range(size // MIB):
        cluster.propose([command] * 16)
    behind = cluster.nodes[late]
    assert behind.replica.store.last_index() < cluster.leader.replica.store.last_index() - size // MIB + 2
    cluster.join(late)
    for _ in range(20):
        if behind.applier.state.index == cluster.leader.applier.state.index:
            break
        cluster.tick()
    assert len({sink.size for sink in sinks}) == 1
    cluster.close()
