"""A pruning keeps each generation that may have the only copy of the state at the cutoff."""

from octopii.replica.archiving import layout, tasks
from octopii.replica.archiving.layout import Generation, LogFile
from tests.replica.archiving.archives import MemoryStore

HISTORY = "a" * 32


def add(store, index, last, *, has_snapshot=True):
    """Add the names of a generation whose entry N has the time N."""
    generation = Generation(HISTORY, index, 1, index, "")
    store.files[LogFile(index + 1, last, 1, last).path_in(generation)] = b""
    if has_snapshot:
        store.files[f"{generation.path}/snapshot"] = b""
    return generation


def indexes_after_pruning(store, current, cutoff):
    tasks.prune(store, current, cutoff)
    return [each.index for each in layout.list_generations(store, HISTORY)]


def test_generation_stays_if_it_reaches_further_than_the_next_one():
    store = MemoryStore()
    add(store, 10, 20)
    add(store, 20, 40)
    current = add(store, 30, 35)
    assert indexes_after_pruning(store, current, cutoff=50) == [20, 30]


def test_generation_without_its_snapshot_does_not_replace_an_earlier_one():
    store = MemoryStore()
    add(store, 10, 20)
    add(store, 20, 30)
    add(store, 30, 40, has_snapshot=False)
    current = add(store, 40, 50)
    assert indexes_after_pruning(store, current, cutoff=35) == [20, 30, 40]
