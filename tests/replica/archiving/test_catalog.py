"""A reader finds a state with few requests, and in the history that was meant."""

import pytest

from octopii.backup.catalog import Catalog
from octopii.errors import ConfigError
from octopii.replica.archiving.layout import Generation, LogFile
from octopii.replica.disk.times import from_milliseconds
from tests.replica.archiving.archives import MemoryStore

HISTORY = "a" * 32
HOUR = 3_600_000


def add(store, index, last, *, term=1, hour=None):
    """Add the names of a generation whose entry N has the time of hour N."""
    generation = Generation(HISTORY, index, term, (hour or index) * HOUR, "")
    store.files[f"{generation.path}/snapshot"] = b""
    if last > index:
        store.files[LogFile(index + 1, last, term, last * HOUR).path_in(generation)] = b""
    return generation


def last_listed(store):
    """The generation with which `octopii history` ends. It lists only a few generations, and compares no files."""
    return list(Catalog(store).spans_since(10_000 * HOUR))[-1].generation


def aged(generations):
    store = MemoryStore()
    for number in range(1, generations + 1):
        add(store, 10 * number, 10 * number + 10)
    return store


@pytest.mark.parametrize(
    ("until", "index", "requests"), [(None, 1680, 172), (45, 40, 9), (from_milliseconds(45 * HOUR), 40, 9)]
)
def test_an_export_lists_each_generation_up_to_its_state_once(until, index, requests):
    """A week has 168 generations. No file is read unless it overlaps another."""
    store = aged(168)
    assert Catalog(store).find(until).generation.index == index
    assert store.requests == requests


def test_a_history_since_a_time_lists_no_generations_long_before_it():
    """It begins early enough for the generation that has this time."""
    store = aged(168)
    assert [each.generation.index for each in Catalog(store).spans_since(1675 * HOUR)] == [1650, 1660, 1670, 1680]
    assert store.requests == 7


def test_late_snapshots_of_former_leaders_do_not_hide_the_newest_state():
    """The current leader has continued the generation before them."""
    store = aged(5)
    continued = add(store, 60, 100)
    for index, last in [(61, 61), (62, 63), (64, 64), (65, 65), (66, 67), (68, 68)]:
        add(store, index, last)
    assert [Catalog(store).find(until).generation for until in (None, 69)] == [continued] * 2
    assert last_listed(store) == continued


def test_a_later_generation_of_an_earlier_term_is_a_contradiction():
    """Only a copy of the volumes can have written one of the two."""
    store = aged(5)
    add(store, 61, 70, term=2)
    add(store, 68, 80)
    with pytest.raises(ConfigError, match="contradict each other"):
        Catalog(store).find(65)


def test_generations_with_gaps_between_them_do_not_hide_one_that_reaches_further():
    """Their number does not matter."""
    store = aged(5)
    continued = add(store, 60, 100)
    for index in range(61, 80, 2):
        add(store, index, index + 1)
    assert Catalog(store).find(None).generation == last_listed(store) == continued


@pytest.mark.parametrize("terms", [[2] * 5, [2, 3, 4, 5, 6]])
def test_the_generations_of_a_copy_do_not_hide_the_original(terms):
    """The original has written on in its term, and a state of the copy contradicts it."""
    store = aged(5)
    original = add(store, 60, 5000)
    add(store, 61, 61)
    for number, term in enumerate(terms, 7):
        add(store, 10 * number, 10 * number + 10, term=term)
    assert last_listed(store) == original
    add(store, 120, 6000, term=terms[-1])
    with pytest.raises(ConfigError, match="contradict each other"):
        Catalog(store).find(None)


def test_a_copy_with_the_same_term_shows_in_the_times():
    """They are out of order, so any generation may be the one that reaches furthest."""
    store = aged(5)
    original = add(store, 60, 5000)
    add(store, 62, 81, hour=200)
    for index in range(60, 120, 10):
        add(store, index + 1, index + 11)
    assert last_listed(store) == original


def test_a_contradiction_is_found_many_generations_later():
    """The names tell which generations have an earlier term."""
    store = aged(5)
    for index in range(60, 120, 10):
        add(store, index, index + 10, term=2)
    add(store, 200, 210)
    with pytest.raises(ConfigError, match="contradict each other"):
        Catalog(store).find(65)


def test_a_time_between_two_generations_without_a_gap_belongs_to_the_earlier_one():
    store = MemoryStore()
    earlier = add(store, 10, 20)
    add(store, 20, 30, hour=25)
    assert Catalog(store).find(from_milliseconds(22 * HOUR)).generation == earlier
