"""What ordinary programs do to a log that they have open: fork, leave by a signal, change or delete the directory."""

import subprocess
import sys
from pathlib import Path

import pytest

from octopii.errors import LogPoisoned
from octopii.walrus import NoFsync, Walrus
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

SECONDS = 60


def _run(directory: Path, program: str, *, status: int = 0) -> str:
    """Run a program in a process of its own, in `directory`; return what it prints."""
    done = subprocess.run(
        [sys.executable, "-W", "ignore::DeprecationWarning", "-c", program],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=SECONDS,
        check=False,
    )
    assert (done.returncode, done.stderr) == (status, "")
    return done.stdout


def _entries(path: Path) -> list[bytes]:
    with Walrus(path) as log:
        assert log.verify() == []
        return [entry.data for entry in log.read_from("t", 0, 1 << 30)]


def test_a_forked_child_leaves_the_log_to_its_parent(tmp_path: Path) -> None:
    """A child that leaves the parent's `with` block writes nothing, and every other call in it is refused."""
    program = """
import os, signal, sys
from octopii import OpenedBeforeFork
from octopii.walrus import Walrus
with Walrus("log") as log:
    log.append_for_topic("t", b"before")
    if os.fork() == 0:
        for call in (lambda: log.append_for_topic("t", b"x"), lambda: log.read_next("t"), log.sync, log.topics):
            try:
                call()
            except OpenedBeforeFork:
                continue
            os._exit(1)
        sys.exit(7)
    print(os.waitstatus_to_exitcode(os.wait()[1]))
    for number in range(20):
        log.append_for_topic("t", b"%d" % number)
    sys.stdout.flush()
    os.kill(os.getpid(), signal.SIGKILL)
"""
    assert _run(tmp_path, program, status=-9) == "7\n"
    assert _entries(tmp_path / "log") == [b"before", *(b"%d" % number for number in range(20))]


def test_the_lock_ends_with_the_parent(tmp_path: Path) -> None:
    """A child that outlives its parent does not keep the directory locked."""
    program = """
import os, signal, sys
from octopii.walrus import Walrus
log = Walrus("log")
log.append_for_topic("t", b"x")
ready, child_is_ready = os.pipe()
if os.fork() == 0:
    os.setsid()
    os.dup2(os.open(os.devnull, os.O_RDWR), 1)
    os.dup2(1, 2)
    os.write(child_is_ready, b".")
    signal.pause()
    os._exit(0)
os.read(ready, 1)
os.kill(os.getpid(), signal.SIGKILL)
"""
    child = _run(
        tmp_path,
        program.replace("os.read(ready, 1)", "os.read(ready, 1); print(log_child, flush=True)").replace(
            "if os.fork() == 0:", "log_child = os.fork()\nif log_child == 0:"
        ),
        status=-9,
    )
    try:
        assert _entries(tmp_path / "log") == [b"x"]
    finally:
        subprocess.run(["kill", "-9", child.strip()], check=True)


def test_forks_while_threads_write(tmp_path: Path) -> None:
    """A fork at any moment leaves a child that does not wait for threads which it does not have."""
    program = """
import os, threading
from octopii import OpenedBeforeFork
from octopii.walrus import Walrus
log = Walrus("log")
ends = threading.Event()
written = []
def write(name):
    while not ends.is_set():
        log.append_for_topic("t", name)
        written.append(name)
threads = [threading.Thread(target=write, args=(b"%d" % number,)) for number in range(4)]
for thread in threads:
    thread.start()
for _ in range(20):
    if os.fork() == 0:
        for call in (lambda: log.append_for_topic("t", b"x"), log.sync, log.close):
            try:
                call()
            except OpenedBeforeFork:
                pass
        os._exit(0)
    assert os.wait()[1] == 0
ends.set()
for thread in threads:
    thread.join()
log.close()
print(len(written))
"""
    assert len(_entries_after(tmp_path, program)) > 0


def _entries_after(directory: Path, program: str) -> list[bytes]:
    count = int(_run(directory, program))
    entries = _entries(directory / "log")
    assert len(entries) == count
    return entries


@pytest.mark.parametrize("method", ["fork", "spawn"])
def test_multiprocessing(tmp_path: Path, method: str) -> None:
    """A child of `multiprocessing` can use a log of its own, while its parent goes on with another one."""
    program = f"""
import multiprocessing
from octopii.walrus import Walrus
def work(path):
    with Walrus(path) as log:
        log.append_for_topic("t", b"child")
if __name__ == "__main__":
    with Walrus("log") as log:
        log.append_for_topic("t", b"parent")
        child = multiprocessing.get_context("{method}").Process(target=work, args=("other",))
        child.start()
        child.join()
        print(child.exitcode)
        log.append_for_topic("t", b"again")
"""
    (tmp_path / "program.py").write_text(program)
    assert (
        _run(
            tmp_path, "import runpy, sys; sys.argv = ['program.py']; runpy.run_path('program.py', run_name='__main__')"
        )
        == "0\n"
    )
    assert _entries(tmp_path / "other") == [b"child"]
    assert _entries(tmp_path / "log") == [b"parent", b"again"]


def test_a_program_that_changes_its_directory(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A log that was opened by a relative path stays in its place."""
    for name in ("a", "b"):
        (tmp_path / name).mkdir()
    monkeypatch.chdir(tmp_path / "b")
    with Walrus("log") as other:
        other.append_for_topic("another topic", b"x")
        other.append_for_topic("t", b"other")
    monkeypatch.chdir(tmp_path / "a")
    log = Walrus("log")
    log.append_for_topic("t", b"own")
    monkeypatch.chdir(tmp_path / "b")
    log.close()
    assert _entries(tmp_path / "a/log") == [b"own"]
    assert _entries(tmp_path / "b/log") == [b"other"]


@pytest.mark.parametrize("is_replaced", [False, True])
def test_a_directory_that_disappears(tmp_path: Path, is_replaced: bool) -> None:
    """Once the directory was deleted or replaced, the log refuses every call, and writes nothing there."""
    log = Walrus(tmp_path / "log", fsync_schedule=NoFsync())
    log.append_for_topic("t", b"x")
    (tmp_path / "log").rename(tmp_path / "moved")
    if is_replaced:
        with Walrus(tmp_path / "log") as other:
            other.append_for_topic("t", b"other")
    wait_until(lambda: log._log.closed is not None, seconds=SECONDS)  # the log checks this every second
    for call in (lambda: log.append_for_topic("t", b"y"), lambda: log.read_next("t"), log.sync, log.topics):
        with pytest.raises(LogPoisoned, match="the directory was deleted or replaced while the log was open"):
            call()
    log.close()
    if is_replaced:
        assert _entries(tmp_path / "log") == [b"other"]


CLOSED_AT_EXIT = """
import atexit, sys
from octopii.walrus import AtLeastOnce, Walrus

log = Walrus(sys.argv[1], consistency=AtLeastOnce(1))
atexit.register(log.close)
log.batch_append_for_topic("orders", [b"first", b"second"])
log.read_next("orders")
"""


@pytest.mark.parametrize(("ending", "following"), [("raise ValueError", b"first"), ("sys.exit(0)", b"second")])
def test_a_close_at_exit_confirms_no_entry_whose_exception_has_ended_the_program(tmp_path, ending, following):
    subprocess.run([sys.executable, "-c", CLOSED_AT_EXIT + ending, tmp_path], capture_output=True, check=False)
    with Walrus(tmp_path) as log:
        assert log.read_next("orders", False).data == following
