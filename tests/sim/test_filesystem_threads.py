"""Threads can share a simulated file system: two calls at once give the result of one after the other."""

import itertools
import os
import signal
import sys
import threading
from concurrent.futures import ThreadPoolExecutor, wait
from functools import partial

import pytest

from octopii.sim.filesystem import MemoryFileSystem, survive_all, survive_none


def _new_system():
    system = MemoryFileSystem()
    for path in ("/a", "/b"):
        system.open(path, create=True).write_at(b"old", 0)
    system.sync_directory("/")
    return system


def _files(system):
    return {name: bytes(system.contents(name)) for name in system.list_directory("/")}


def _after_crashes(system):
    return [_files(system.after_crash(survives)) for survives in (survive_none, survive_all)]


def _create(system):
    system.open("/c", create=True)


def _extend_and_sync(system):
    file = system.open("/a")
    file.write_at(b"longer", 0)
    file.datasync()


def _sync_both(system):
    system.open("/a").datasync()
    system.open("/b").datasync()


def _interleave(first, second, *, step):
    """Call `first`, with `second` on a thread from this step on. Return its result, and whether it got there."""
    steps = itertools.count()
    started = []
    with ThreadPoolExecutor(1) as pool:

        def switch(_frame, _event, _argument):
            if next(steps) == step:
                started.append(pool.submit(second))
                wait(started, timeout=0.005)  # it may have to wait for `first`

        before = sys.getprofile()
        sys.setprofile(switch)
        try:
            result = first()
        finally:
            sys.setprofile(before)
    for future in started:
        future.result()
    return result, bool(started)


def _interleavings(first, second):
    """Yield a file system and the result of `first` for each step at which `second` can begin."""
    for step in itertools.count():
        system = _new_system()
        result, has_step = _interleave(partial(first, system), partial(second, system), step=step)
        if not has_step:
            assert step > 3
            return
        yield system, result


def _outcome(system, result):
    return _after_crashes(system), _after_crashes(result) if isinstance(result, MemoryFileSystem) else result


RACES = {
    "clone, create": (MemoryFileSystem.clone, _create),
    "unsynced, create": (MemoryFileSystem.unsynced, _create),
    "write_back, create": (lambda system: system.write_back(survive_all), _create),
    "end_process, create": (MemoryFileSystem.end_process, _create),
    "crash, create": (lambda system: system.crash(survive_all), _create),
    "sync_directory, create": (lambda system: system.sync_directory("/"), _create),
    "datasync, datasync": (lambda system: system.open("/a").datasync(), _extend_and_sync),
    "write, write": (
        lambda system: system.open("/a").write_at(b"near", 10),
        lambda system: system.open("/a").write_at(b"far", 20),
    ),
    "allocate, write": (
        lambda system: system.open("/a").allocate(10),
        lambda system: system.open("/a").write_at(b"far", 20),
    ),
}


@pytest.mark.slow_variants
@pytest.mark.parametrize(("first", "second"), RACES.values(), ids=RACES)
def test_concurrent_calls_act_as_if_one_came_first(first, second):
    """Wherever the other thread begins, the outcome is that of one of the two orders."""
    expected = []
    for order in ((first, second), (second, first)):
        system = _new_system()
        results = {call: call(system) for call in order}
        expected.append(_outcome(system, results[first]))
    for system, result in _interleavings(first, second):
        assert _outcome(system, result) in expected


def test_a_clone_has_no_sync_without_the_earlier_ones():
    """A clone shows the synced data of all files at one moment, or it would be a state that no crash can leave."""
    for _, twin in _interleavings(MemoryFileSystem.clone, _sync_both):
        assert _files(twin.after_crash(survive_none)) != {"a": b"", "b": b"old"}


@pytest.mark.filterwarnings("ignore:.*fork:DeprecationWarning")
def test_a_forked_process_can_use_a_file_system_that_a_thread_was_using():
    """The child does not wait for a thread that only its parent has."""
    system = _new_system()
    is_inside, has_forked = threading.Event(), threading.Event()

    def linger(_change):
        is_inside.set()
        return has_forked.wait(20)

    with ThreadPoolExecutor(1) as pool:
        pool.submit(system.write_back, linger)
        assert is_inside.wait(20)
        if (child := os.fork()) == 0:
            try:
                signal.alarm(20)
                system.clone()
                os._exit(0)
            finally:
                os._exit(1)
        has_forked.set()
    assert os.waitpid(child, 0)[1] == 0


@pytest.mark.parametrize("order", [(0, 1), (1, 0)])
@pytest.mark.parametrize("earlier", [b"", b"new"])
@pytest.mark.parametrize("latest", [b"", b"longer", b"old"])
def test_overlapping_syncs_keep_what_the_later_one_has_seen(order, earlier, latest):
    """It does not matter which of them finishes first, or that the disk had the same bytes before."""
    system = _new_system()
    file = system.open("/a")
    file.datasync()
    syncs = []
    for data in (earlier, latest):
        file.truncate(0)
        file.write_at(data, 0)
        syncs.append(file.begin_datasync())
    for index in order:
        syncs[index].finish()
    assert system.after_crash(survive_none).contents("/a") == latest


def test_a_sync_that_failed_in_flight_is_not_completed_by_the_next():
    """Its sectors count as clean, as after any failed sync."""
    system = _new_system()
    system.open("/a").begin_datasync()
    twin = system.after_failed_sync("/a")
    twin.open("/a").datasync()
    assert twin.after_crash(survive_none).contents("/a") == bytes(3)
