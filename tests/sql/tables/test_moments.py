"""Which time and which random numbers a new script gets outside a cluster, and in the parts of a state machine."""

import pytest

from octopii import Replicated
from octopii.base.seeds import command_seed
from octopii.environment.scripts import Moment
from octopii.machine_api.snapshot_options import RESTORE, RestoreOptions
from octopii.machines import CompositeStateMachine, IncrementalStateMachine, ShardedStateMachine
from octopii.replica.apply.moments import LastCommand
from octopii.sql.tables import applied
from octopii.state_machine import ClockDriver
from octopii.testing import migrate_state
from octopii.testing.scratch import TemporaryDirectories
from tests.sql.tables.ledger import Ledger, filled, saved, variant

DAY = 86_400.0
DATES = "UPDATE entry SET value = date()"
TOKENS = "UPDATE entry SET value = hex(randomblob(8))"


def value(ledger):
    return ledger.select("SELECT value FROM entry")


def restore_as_replica(machine, data, moment):
    ClockDriver(machine)
    with RESTORE.given(machine.clock.octopii_environment, RestoreOptions(is_of_replica=True, moment=moment)):
        machine.restore(data)


@pytest.mark.parametrize("restore", [migrate_state, lambda new, old: new.restore(saved(old))])
def test_plain_object_gives_the_time_of_its_clock(restore):
    ledger = variant(DATES)()
    ledger.clock.set(DAY)
    restore(ledger, filled(1))
    assert value(ledger) == "[('1970-01-02',)]"


def test_plain_object_gives_the_same_numbers_in_each_run():
    assert len({value(migrate_state(variant(TOKENS)(), filled(1))) for _ in range(2)}) == 1


def test_each_script_has_numbers_of_its_own():
    assert len({value(migrate_state(variant(*[TOKENS] * count)(), filled(1))) for count in (1, 2)}) == 2


WRAPPERS = {
    "composite": lambda cls: CompositeStateMachine({"a": cls, "b": cls}),
    "shards": lambda cls: ShardedStateMachine(shards=2, factory=cls, key_of=bytes),
    "nested": lambda cls: CompositeStateMachine(dict.fromkeys("ab", lambda: CompositeStateMachine({"c": cls}))),
}


@pytest.fixture
def moments(monkeypatch):
    """The moment of each script that runs."""
    found, run_script = [], applied.run_script

    def noting(*arguments, moment):
        found.append(moment)
        run_script(*arguments, moment=moment)

    monkeypatch.setattr(applied, "run_script", noting)
    return found


@pytest.mark.parametrize("wrapper", WRAPPERS)
def test_two_parts_of_the_same_class_have_different_numbers(wrapper, moments):
    earlier = WRAPPERS[wrapper](Ledger)
    WRAPPERS[wrapper](variant(TOKENS)).restore(saved(earlier))
    first, second = filter(None, moments)
    assert first.seed != second.seed


def test_class_that_gets_its_first_tables_has_no_moment(moments):
    """A member without a snapshot runs the same scripts at its first statement."""

    class Fields(Replicated):
        count: int = 0

    migrate_state(variant(TOKENS)(), Fields())
    assert set(moments) == {None}


def test_part_that_is_restored_with_a_clock_of_its_own_gets_the_moment_of_the_replica():
    directories = TemporaryDirectories()
    earlier = directories.provide(lambda: IncrementalStateMachine(Ledger))()
    earlier.apply(Ledger.add.encode(1))
    later = directories.provide(lambda: IncrementalStateMachine(variant(DATES)))()
    restore_as_replica(later, saved(earlier), Moment(DAY, 1, follows_version_10=True))
    assert value(later.inner) == "[('1970-01-02',)]"


def test_replica_without_a_moment_does_not_fall_back_on_its_clock():
    directories = TemporaryDirectories()
    with pytest.raises(ValueError, match="no clock"):
        restore_as_replica(directories.provide(variant(DATES))(), saved(filled(1)), None)


def test_seed_depends_on_the_secret_the_entry_and_the_cluster():
    places = [(1, b"secret", b"id"), (2, b"secret", b"id"), (1, b"other", b"id"), (1, b"secret", b"other")]
    seeds = {LastCommand(index, 0, secret).moment(cluster_id).seed for index, secret, cluster_id in places}
    assert len(seeds | {command_seed(b"secret", b"id", 1, 0)}) == len(places) + 1


@pytest.mark.parametrize(
    ("is_before_switch", "moment", "may_refuse"),
    [
        (True, Moment(DAY, 1, follows_version_10=True), True),
        (True, Moment(DAY, 1, follows_version_10=False), False),
        (True, None, False),
        (False, Moment(DAY, 1, follows_version_10=True), False),
    ],
)
def test_only_a_deploy_under_version_10_may_refuse_scripts(is_before_switch, moment, may_refuse):
    assert RestoreOptions(is_before_switch=is_before_switch, moment=moment).may_refuse_scripts == may_refuse
