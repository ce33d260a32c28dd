"""The dict behind a mirror: its views are those of a copy, without the cost of one."""

import random
import tracemalloc

import pytest

from octopii.client.api import versioned_dict
from octopii.client.api.mirror import MirroredValues
from octopii.client.api.versioned_dict import VersionedDict
from octopii.store.messages import Change, WatchedChanges


def test_views_stay_those_of_a_dict_that_was_copied(monkeypatch: pytest.MonkeyPatch) -> None:
    """They have its order, lookups and set operations, whatever changes afterwards."""
    monkeypatch.setattr(versioned_dict, "PAGE_KEYS", 3)
    rng, keys = random.Random(1), [f"k{number}" for number in range(14)]
    values, expected, snapshots = VersionedDict(), dict[str, bytes](), []
    for step in range(400):
        key = rng.choice(keys)
        if rng.random() < 0.45:
            values.delete(key)
            expected.pop(key, None)
        else:
            expected[key] = b"%d" % step
            values.set(key, expected[key])
        assert [values.get(key) for key in keys] == [expected.get(key) for key in keys]
        if rng.random() < 0.3:
            snapshots.append((values.snapshot(), dict(expected)))
            assert [snapshots[-1][0].get(key) for key in keys] == [expected.get(key) for key in keys]
    for snapshot, copy in snapshots:
        for view, right in (
            (snapshot.keys(), copy.keys()),
            (snapshot.values(), copy.values()),
            (snapshot.items(), copy.items()),
        ):
            assert (list(view), list(reversed(view)), len(view)) == (list(right), list(reversed(right)), len(right))
            assert all(each in view for each in right)
        assert expected.keys() - snapshot.keys() == expected.keys() - copy.keys()
        assert snapshot.items() & expected.items() == copy.items() & expected.items()
        assert snapshot.keys() == copy.keys()


@pytest.mark.slow
def test_a_change_costs_a_large_mirror_no_more_memory_than_a_small_one() -> None:
    """The program reads after each change, and keeps a view and an iterator across the next one."""

    def peak_bytes(size: int) -> int:
        mirror = MirroredValues("")
        mirror._update(WatchedChanges(1, [Change(1, str(key), b"") for key in range(size)]), replaces_all=True)
        views = mirror.items(), iter(mirror)
        tracemalloc.start()
        try:
            for revision in range(2, 12):
                mirror._update(WatchedChanges(revision, [Change(revision, "0", b"%d" % revision)]))
                assert next(iter(views[0])) != ("0", mirror["0"])
                views = mirror.items(), iter(mirror)
                assert ("0", b"%d" % revision) in views[0]
                assert len(mirror) == size
            return tracemalloc.get_traced_memory()[1]
        finally:
            tracemalloc.stop()

    assert peak_bytes(100_000) < 1.5 * peak_bytes(2_000)
