"""The recipe for several threads in docs/walrus.md."""

import threading

import pytest

from octopii.walrus import Walrus
from tests.manual.documents import blocks

ENTRIES = [bytes(2000)] * 100
"""They fill several batches."""


def consume(log, process):
    """Run the page's function with another `process`."""
    (source,) = [text for text in blocks("docs/walrus.md", "python") if "def consume" in text]
    names = {}
    exec(source.partition("\nwith Walrus")[0], names)
    names["process"] = process
    names["consume"](log)


def test_the_recipe_processes_each_entry_once(tmp_path):
    """Four entries are in progress at the same time."""
    done = []
    together = threading.Barrier(4, timeout=30)

    def process(entry):
        if entry.offset < together.parties:
            together.wait()
        done.append(entry.offset)

    with Walrus(tmp_path) as log:
        log.extend("orders", ENTRIES)
        consume(log, process)
    assert sorted(done) == list(range(100))


def test_the_recipe_loses_no_entry_that_has_failed(tmp_path):
    """The next run begins with the batch of that entry."""
    with Walrus(tmp_path) as log:
        log.extend("orders", ENTRIES)
        with pytest.raises(ZeroDivisionError):
            consume(log, lambda entry: 1 / (entry.offset - 50))
    with Walrus(tmp_path) as log:
        assert 0 < log.read_next("orders", True).offset <= 50


def empty(log):
    """Run the page's function that empties the topic."""
    (source,) = [text for text in blocks("docs/walrus.md", "python") if "def empty" in text]
    names = {}
    exec(source, names)
    names["empty"](log)


@pytest.mark.parametrize("old", [ENTRIES[:20], ENTRIES], ids=["in the last batch", "in an earlier batch"])
def test_the_recipe_gets_all_new_entries_of_a_topic_that_is_emptied(tmp_path, old):
    """The topic is emptied as the page says, and refilled while a batch is in progress."""
    new = [b"new %d" % number for number in range(50)]
    done = []

    def process(entry):
        if entry.offset == 0:
            empty(log)
            log.extend("orders", new)
        done.append(entry.data)

    with Walrus(tmp_path) as log:
        log.extend("orders", old)
        consume(log, process)
    assert sorted(data for data in done if data not in old) == sorted(new)
