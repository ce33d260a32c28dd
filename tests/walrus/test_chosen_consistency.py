"""Either consistency can hurt a consumer, so a read moves a cursor only if the program has said how."""

import asyncio
import re

import pytest

from octopii import walrus
from octopii.errors import ConfigError, LogClosed
from octopii.sim.filesystem import MemoryFileSystem, survive_all
from octopii.walrus import AsyncWalrus, Log, NoFsync, Walrus
from tests.support.mixed_releases import python, releases  # noqa: F401  (a fixture)

READS = {"read_next": ("orders",), "batch_read_for_topic": ("orders", 100)}


def offered():
    """The values of `consistency` that the error names, by the name of their class."""
    with Walrus("log", vfs=MemoryFileSystem()) as log, pytest.raises(ConfigError) as error:
        log.read_next("orders")
    return {
        name: eval(call, vars(walrus)) for call, name in re.findall(r"consistency=((\w+)\(\d*\))", str(error.value))
    }


@pytest.mark.parametrize("entries", [None, 0, 3], ids=["missing", "empty", "filled"])
@pytest.mark.parametrize("read", READS)
@pytest.mark.parametrize("kind", [Walrus, Log])
def test_a_read_that_names_nothing_is_refused(kind, read, entries):
    """An empty topic is no exception, or a service would start, and fail at its first entry."""
    with kind("log", vfs=MemoryFileSystem(), fsync_schedule=NoFsync()) as log:
        if entries is not None:
            log.reset_topic("orders", 0)
            log.batch_append_for_topic("orders", [b"x"] * entries)
        with pytest.raises(ConfigError) as error:
            getattr(log, read)(*READS[read])
        assert error.value.field == "consistency"
        assert log.stats("orders").cursors == {}


@pytest.mark.parametrize("read", READS)
def test_a_read_with_asyncio_is_refused_too(tmp_path, read):
    async def consume():
        async with AsyncWalrus(tmp_path) as log:
            await getattr(log, read)(*READS[read])

    with pytest.raises(ConfigError, match="consistency="):
        asyncio.run(consume())


def test_a_closed_log_says_first_that_it_is_closed():
    log = Walrus("log", vfs=MemoryFileSystem())
    log.close()
    with pytest.raises(LogClosed):
        log.read_next("orders")


def offset_after_a_crash(consistency, **options):
    """Crash while the first entry is in work, and return the offset at which the next run begins."""
    disk = MemoryFileSystem()
    with Walrus("log", vfs=disk, consistency=consistency) as log:
        log.extend("orders", [b"first", b"second"])
        log.read_next("orders", **options)
        crashed = disk.after_crash(survive_all)
    with Walrus("log", vfs=crashed, consistency=consistency) as log:
        return log.read_next("orders", **options).offset


def test_both_answers_of_the_error_do_what_it_says():
    offsets = {name: offset_after_a_crash(consistency) for name, consistency in offered().items()}
    assert offsets == {"AtLeastOnce": 0, "StrictlyAtOnce": 1}


@pytest.mark.parametrize(("checkpoint", "offset"), [(True, 1), (False, 0)])
def test_a_read_that_names_checkpoint_has_the_default_consistency(checkpoint, offset):
    assert offset_after_a_crash(None, checkpoint=checkpoint) == offset


@pytest.mark.integration
def test_a_consumer_of_1_8_continues_at_its_cursor_with_either_answer(tmp_path, releases):  # noqa: F811
    """Its loop also follows the upgrade step for `cursors`, and compares `lag`."""
    for name, consistency in offered().items():
        path = str(tmp_path / name)
        program = f"""
from octopii.walrus import Walrus
with Walrus({path!r}) as log:
    log.extend("orders", [b"x"] * 3)
    print(log.read_next("orders").offset)
"""
        assert python(releases["1.8"], program) == "0\n"
        offsets = []
        with Walrus(path, consistency=consistency) as log:
            while log.stats("orders").lag["default"]:
                offsets.append(log.read_next("orders").offset)
        assert offsets == [1, 2]
