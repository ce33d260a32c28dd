"""Records get small blocks, so that a snapshot holds the GIL only briefly. Other values keep their large blocks."""

import pytest

from octopii import TypedStateMachine
from octopii.state_machine import ClockDriver
from octopii.typed.machine import field_hashes
from octopii.typed.snapshot import RECORD_BLOCK_BYTES, read_typed_blocks
from octopii.version import SMALL_BLOCKS_VERSION
from tests.typed.archive import Archive, Paper
from tests.typed.edits import written


def holding(hint, value):
    body = {"__annotations__": {"it": hint}, "__init__": lambda self: setattr(self, "it", value)}
    return type(TypedStateMachine)("State", (TypedStateMachine,), body, transactional=True)()


def in_large_blocks(state_machine):
    ClockDriver(state_machine).set_cluster_version(SMALL_BLOCKS_VERSION - 1, None)
    return written(state_machine)


def largest_block(data):
    return max(len(block.payload) for block in read_typed_blocks(data))


@pytest.fixture
def archive():
    archive = Archive()
    archive.fill(250)
    return archive


def test_blocks_of_records_are_small(archive):
    """This holds in a dict, in a list, and in small containers within another one."""
    assert largest_block(written(archive)) < 1.1 * RECORD_BLOCK_BYTES


def test_blocks_stay_large_in_an_earlier_cluster_version(archive):
    """A digest of the snapshot's bytes has to replay as release 1.4 has computed it."""
    assert largest_block(in_large_blocks(archive)) > 2 * RECORD_BLOCK_BYTES


@pytest.mark.slow
@pytest.mark.parametrize("write", [written, in_large_blocks])
def test_a_restored_state_does_not_depend_on_the_borders(archive, write):
    """It has the same items in the same order, and the same hashes, which members compare."""
    expected = written(archive), field_hashes(archive)
    copy = Archive()
    copy.restore(write(archive))
    assert (written(copy), field_hashes(copy)) == expected


@pytest.mark.parametrize(
    ("hint", "make_item"),
    [(str, lambda: "x" * 500), (Paper, lambda: Paper("x" * 5000)), (list[Paper], lambda: [Paper("x" * 5000)])],
    ids=["plain values", "large records", "large records in lists"],
)
def test_values_that_decode_quickly_get_no_more_blocks(hint, make_item):
    """Each block costs system calls."""
    state_machine = holding(list[hint], [make_item() for _ in range(150)])
    assert written(state_machine) == in_large_blocks(state_machine)


def test_an_inner_container_that_fits_a_large_block_stays_whole():
    """A restore holds a field with paths twice."""
    state_machine = holding(list[list[Paper]], [[Paper("x" * 500) for _ in range(100)]])
    assert not any(block.path for block in read_typed_blocks(written(state_machine)))
