"""A time is refused if replicated time was ahead there, because it would give the state of another time."""

import pytest

from octopii.backup.catalog import Catalog
from octopii.errors import ConfigError
from octopii.replica.disk.times import from_milliseconds
from tests.replica.archiving.archived_cluster import Archived
from tests.replica.archiving.archives import downloaded


def write_and_note(archived, seconds=0.5):
    """Write an entry, and return a time after it by the hosts' clocks."""
    archived.write()
    archived.world.run(seconds)
    time = from_milliseconds(archived.cluster.leader.wall // 1_000_000)
    archived.world.run(0.1)
    return time


def jump(archived, seconds):
    """Put all clocks ahead for one write."""
    for offset in (seconds, 0.0):
        for node in archived.cluster.nodes.values():
            node.wall_offset = offset
        archived.world.run(1.0)
        if offset:
            archived.write()


def index_at(archived, until, **more):
    with downloaded(archived.store, Catalog(archived.store).find(until)) as history:
        return history.index_at(until, **more)[0]


@pytest.mark.slow
def test_only_the_times_at_which_the_cluster_was_ahead_are_refused():
    """The log shows that, also after the clocks have caught up. The index in the error works."""
    archived = Archived()
    before = write_and_note(archived)
    archived.write()
    jump(archived, 8.0)
    at_jump, while_ahead = write_and_note(archived, 8.0), write_and_note(archived, 0.1)
    archived.write()
    archived.world.run(10.0)
    after, names = write_and_note(archived), archived.names
    archived.write()
    assert (archived.restored(before), archived.restored(after)) == (names[:1], names)
    for until in (at_jump, while_ahead):
        with pytest.raises(ConfigError, match="the cluster's time was ahead then") as raised:
            archived.restored(until)
        assert len(archived.restored(int(str(raised.value).split("; --until ")[1].split()[0]))) >= 2


@pytest.mark.slow
def test_a_date_in_the_future_or_a_later_generation_shows_it_too():
    """A jump of days ends the generation, before its dates can run slow."""
    archived = Archived()
    archived.write()
    jump(archived, 2 * 86400.0)
    until = write_and_note(archived, 8.0)
    archived.write()
    with pytest.raises(ConfigError, match="had jumped ahead"):
        index_at(archived, until)
    with pytest.raises(ConfigError, match="in the future by the clock of this host"):
        index_at(archived, until, now=until)
    with pytest.raises(ConfigError, match="was ahead then"):
        index_at(archived, until, newest=Catalog(archived.store).newest_time())


def test_a_jump_shows_although_the_cluster_was_down_until_the_clocks_had_caught_up():
    """No entry has a date that runs slow. The times during the downtime are not in doubt."""
    archived = Archived(members=1, compact_interval=600.0)
    node = archived.cluster.leader
    archived.write()
    jump(archived, 30.0)
    until, names = from_milliseconds(node.wall // 1_000_000), archived.names
    node.stop()
    archived.world.run(60.0)
    while_down = from_milliseconds(node.wall // 1_000_000)
    node.start()
    archived.write()
    with pytest.raises(ConfigError, match="had jumped ahead by 30 s"):
        archived.restored(until)
    assert archived.restored(while_down) == names
