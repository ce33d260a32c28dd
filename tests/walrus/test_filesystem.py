"""The real and the simulated file system: common rules, and short writes of the real one."""

import errno
import os
import subprocess
import sys
from collections.abc import Callable
from pathlib import Path

import pytest

from octopii.sim.filesystem import (
    MemoryFileSystem,
)
from octopii.walrus.filesystem import FileSystem, RealFileSystem


@pytest.fixture(params=["real", "memory"])
def place(request: pytest.FixtureRequest, tmp_path: Path) -> tuple[FileSystem, str]:
    """Return each file system with a directory."""
    if request.param == "real":
        return RealFileSystem(), str(tmp_path)
    system = MemoryFileSystem()
    system.make_directory("/log")
    return system, "/log"


# --- what both promise ----------------------------------------------------------------------------------------------


def test_written_bytes_are_read_back(place: tuple[FileSystem, str]) -> None:
    """`write_at` and `read_at` work at any position. A read is short only at the end of the file."""
    system, directory = place
    file = system.open(f"{directory}/a", create=True)
    file.write_at(b"world", 5)
    file.write_parts_at((b"he", memoryview(b"l"), bytearray(b"lo")), 0)
    file.write_at(memoryview(b"w"), 5)
    assert file.read_at(100, 0) == b"helloworld"
    assert file.read_at(3, 8) == b"ld"
    assert file.read_at(3, 20) == b""
    assert file.size() == 10
    file.datasync()
    file.close()
    file.close()


def test_map_shares_bytes_with_the_file(place: tuple[FileSystem, str]) -> None:
    """Reads see stores into the mapping, and the mapping shows writes."""
    system, directory = place
    file = system.open(f"{directory}/a", create=True)
    file.allocate(8192)
    mapped = file.map(8192)
    mapped[10:13] = b"abc"
    file.write_at(b"xyz", 4000)
    assert file.read_at(5, 9) == b"\0abc\0"
    assert bytes(mapped[4000:4003]) == b"xyz"
    with pytest.raises(OSError, match="mapped already"):
        file.map(8192)
    file.unmap()
    assert len(file.map(4096)) == 4096
    file.close()


def test_map_never_reaches_beyond_the_file(place: tuple[FileSystem, str]) -> None:
    """A mapping cannot be longer than the file, because a store after the end would kill the process."""
    system, directory = place
    file = system.open(f"{directory}/a", create=True)
    file.allocate(100)
    with pytest.raises(OSError, match="shorter"):
        file.map(101)


def test_allocate_grows_and_never_shrinks(place: tuple[FileSystem, str]) -> None:
    """`allocate` adds zeros, and does not change a longer file. `truncate` sets any length."""
    system, directory = place
    file = system.open(f"{directory}/a", create=True)
    file.write_at(b"abc", 0)
    file.allocate(5000)
    assert file.size() == 5000
    assert file.read_at(5000, 0) == b"abc" + bytes(4997)
    file.allocate(10)
    assert file.size() == 5000
    file.truncate(2)
    assert file.read_at(10, 0) == b"ab"


def test_names(place: tuple[FileSystem, str]) -> None:
    """Directories, renaming over an existing file, removing, and the error for a missing file."""
    system, directory = place
    system.make_directory(f"{directory}/x/y")
    system.make_directory(f"{directory}/x/y")
    for name in ("b", "a"):
        file = system.open(f"{directory}/x/{name}", create=True)
        file.write_at(name.encode(), 0)
        file.close()
    assert system.list_directory(f"{directory}/x") == ["a", "b", "y"]
    system.rename(f"{directory}/x/a", f"{directory}/x/b")
    system.sync_directory(f"{directory}/x")
    assert system.open(f"{directory}/x/b").read_at(9, 0) == b"a"
    assert not system.exists(f"{directory}/x/a")
    system.remove(f"{directory}/x/b")
    assert system.list_directory(f"{directory}/x") == ["y"]
    with pytest.raises(FileNotFoundError):
        system.open(f"{directory}/x/b")
    with pytest.raises(FileNotFoundError):
        system.list_directory(f"{directory}/missing")
    with pytest.raises(FileNotFoundError):
        system.remove(f"{directory}/missing")
    with pytest.raises(FileNotFoundError):
        system.rename(f"{directory}/missing", f"{directory}/other")


def test_lock_is_exclusive_within_a_process(place: tuple[FileSystem, str]) -> None:
    """A second lock in the same process fails until the first one is released."""
    system, directory = place
    first = system.lock(f"{directory}/lock")
    with pytest.raises(BlockingIOError):
        system.lock(f"{directory}/lock")
    first.release()
    second = system.lock(f"{directory}/lock")
    first.release()
    with pytest.raises(BlockingIOError):
        system.lock(f"{directory}/lock")
    second.release()


def test_closed_files_say_so(place: tuple[FileSystem, str]) -> None:
    """Every method of a closed file raises `OSError`."""
    system, directory = place
    file = system.open(f"{directory}/a", create=True)
    file.close()
    calls: list[Callable[[], object]] = [
        lambda: file.read_at(1, 0),
        lambda: file.write_at(b"x", 0),
        lambda: file.write_parts_at((b"x",), 0),
        lambda: file.allocate(1),
        lambda: file.truncate(1),
        lambda: file.map(0),
        file.size,
        file.datasync,
    ]
    for call in calls:
        with pytest.raises(OSError, match="closed"):
            call()


def test_reading_handle_does_not_write(place: tuple[FileSystem, str]) -> None:
    """A file that was opened for reading, and its mapping, cannot be changed."""
    system, directory = place
    system.open(f"{directory}/a", create=True).allocate(100)
    file = system.open(f"{directory}/a", writable=False)
    with pytest.raises(OSError, match=r".") as failure:
        file.write_at(b"x", 0)
    assert failure.value.errno == errno.EBADF
    mapped = file.map(100)
    with pytest.raises(TypeError):
        mapped[0:1] = b"x"


def test_free_bytes_is_positive(place: tuple[FileSystem, str]) -> None:
    """`free_bytes` returns the free space of the volume."""
    system, directory = place
    assert system.free_bytes(directory) > 0


# --- the real one ---------------------------------------------------------------------------------------------------


def test_short_writes_are_completed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the operating system writes a part, `write_at` writes the rest."""
    pwrite = os.pwrite
    monkeypatch.setattr(os, "pwrite", lambda descriptor, data, position: pwrite(descriptor, data[:7], position))
    file = RealFileSystem().open(str(tmp_path / "a"), create=True)
    file.write_at(bytes(range(100)), 3)
    assert file.read_at(200, 0) == bytes(3) + bytes(range(100))
    monkeypatch.setattr(os, "pwritev", lambda descriptor, parts, position: pwrite(descriptor, parts[0][:2], position))
    file.write_parts_at((b"three", b"four", b""), 50)
    assert file.read_at(12, 48) == bytes((45, 46)) + b"threefour" + bytes((56,))


def test_write_that_makes_no_progress_is_an_error(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A write of zero bytes raises an error instead of looping."""
    file = RealFileSystem().open(str(tmp_path / "a"), create=True)
    monkeypatch.setattr(os, "pwrite", lambda *_: 0)
    with pytest.raises(OSError, match="wrote nothing"):
        file.write_at(b"abc", 0)


def test_no_room_for_a_segment_is_said_when_it_is_made(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """`allocate` raises the error. Otherwise a store to the mapping would kill the process later."""

    def full(*_: object) -> None:
        raise OSError(errno.ENOSPC, "no space left on device")

    monkeypatch.setattr(os, "posix_fallocate", full, raising=False)
    file = RealFileSystem().open(str(tmp_path / "a"), create=True)
    with pytest.raises(OSError, match="no space left"):
        file.allocate(4096)
    file.close()


def test_short_reads_are_completed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """If the operating system reads a part, `read_at` reads the rest."""
    file = RealFileSystem().open(str(tmp_path / "a"), create=True)
    file.write_at(bytes(range(100)), 0)
    pread = os.pread
    monkeypatch.setattr(os, "pread", lambda descriptor, size, position: pread(descriptor, min(size, 7), position))
    assert file.read_at(200, 10) == bytes(range(10, 100))


@pytest.mark.slow_variants
@pytest.mark.parametrize("refusal", [None, "errno.ENOTSUP"])
def test_macos(tmp_path: Path, refusal: str | None) -> None:
    """A sync flushes the mapping and then the cache of the disk; `fsync` takes the place of what a volume refuses."""
    program = f"""
import errno, fcntl, mmap, os
events = []
class Mapping(mmap.mmap):
    def flush(self):
        events.append("flush")
        super().flush()
def control(descriptor, command):
    assert command == 51
    events.append("full sync")
    if {refusal}:
        raise OSError({refusal}, "refused")
def fsync(descriptor, real=os.fsync):
    events.append("fsync")
    real(descriptor)
for name in ("fdatasync", "posix_fallocate"):
    vars(os).pop(name, None)  # on a real Mac, they are missing already
mmap.mmap, fcntl.F_FULLFSYNC, fcntl.fcntl, os.fsync = Mapping, 51, control, fsync
from octopii.walrus import Log
with Log("log") as log:
    log.append_for_topic("t", b"x")
    ticket = log.begin_sync()
    events.clear()
    ticket.run()
    print(*events, sep=",")
    log.finish_sync(ticket)
    events.clear()
    log._vfs.sync_directory("log")
    print(*events, sep=",")
with Log("log") as log:
    assert log.read_from("t", 0, 1)[0].data == b"x"
"""
    command = [sys.executable, "-E", "-c", program]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True, check=False)
    sync = "full sync,fsync" if refusal else "full sync"
    assert (done.stderr, done.stdout) == ("", f"flush,{sync}\n{sync}\n")


@pytest.mark.slow
def test_lock_is_exclusive_between_processes(tmp_path: Path) -> None:
    """Another process cannot lock the directory, until the first one has released it or was killed."""
    path = str(tmp_path / "lock")
    program = (
        "import sys; from octopii.walrus.filesystem import RealFileSystem; lock = RealFileSystem().lock(sys.argv[1]);"
        "print('held', flush=True); sys.stdin.read()"
    )
    child = subprocess.Popen(
        [sys.executable, "-c", program, path], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    )
    with child:
        assert child.stdout is not None
        assert child.stdout.readline() == "held\n"
        with pytest.raises(BlockingIOError):
            RealFileSystem().lock(path)
        child.kill()
        child.wait()
    RealFileSystem().lock(path).release()


def test_only_the_owner_may_read(tmp_path: Path) -> None:
    """Directories and files are private, whatever the umask of the process is."""
    before = os.umask(0)
    try:
        files = RealFileSystem()
        files.make_directory(str(tmp_path / "new"))
        files.open(str(tmp_path / "new" / "file"), create=True).close()
        files.lock(str(tmp_path / "new" / "lock")).release()
    finally:
        os.umask(before)
    modes = {path.name: path.stat().st_mode & 0o777 for path in [tmp_path / "new", *(tmp_path / "new").iterdir()]}
    assert modes == {"new": 0o700, "file": 0o600, "lock": 0o600}


def test_view_of_a_map_outlives_unmap(tmp_path: Path) -> None:
    """A view that a reader still uses stays valid after the file was closed."""
    file = RealFileSystem().open(str(tmp_path / "a"), create=True)
    file.allocate(4096)
    file.write_at(b"abc", 0)
    view = memoryview(file.map(4096))[:3]
    file.close()
    assert bytes(view) == b"abc"
    view.release()
