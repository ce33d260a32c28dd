"""A class with tables is one class, which works wherever a `Replicated` class does."""

import copy
import functools
import gc
import os
import random
import tempfile

import pytest

from octopii import Replicated, TypedStateMachine, command, migrates, sql
from octopii.machine_api.database import class_database_of
from octopii.machine_api.outbox import run_with_outbox
from octopii.machines import CompositeStateMachine
from octopii.sql.tables.database import Tables
from octopii.state_machine import ClockDriver, SnapshotChunks
from octopii.testing import ManualClock, NotDeterministic, check_determinism, migrate_state
from tests.manual.documents import blocks
from tests.sql.member import Member
from tests.sql.tables.ledger import Ledger, filled, saved, variant


def test_objects_have_separate_tables_that_are_deleted_with_them(tmp_path, monkeypatch):
    """A test needs no clock and no clean-up."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    first = filled(1)
    assert (first.keys(), Ledger().keys()) == ([1], [])
    assert os.listdir(tmp_path)
    del first
    gc.collect()
    assert not os.listdir(tmp_path)


def test_snapshot_has_fields_and_rows_of_one_moment():
    """It is read after a later command."""
    ledger = filled(1)
    frozen = SnapshotChunks(ledger.snapshot())
    ledger.add(2)
    data = memoryview(b"".join(frozen))
    list(ledger.verify_snapshot(data))
    ledger.restore(data)
    assert frozen.is_frozen
    assert ledger.keys() == list(ledger.notes) == [1]


def test_restore_with_unreadable_fields_keeps_the_rows():
    """The snapshot's tables were fine."""
    ledger = variant(snapshot_version=2)()
    ledger.add(7)
    with pytest.raises(ValueError, match="version"):
        migrate_state(ledger, filled(1))
    assert ledger.keys() == list(ledger.notes) == [7]


def test_script_and_migration_of_fields_run_together():
    """The migration cannot use the tables."""

    class Next(sql.ReplicatedWithTables):
        schema = (*Ledger.schema, "ALTER TABLE entry ADD price DEFAULT 7")
        snapshot_version = 2
        keys: list[int]

        @migrates(from_version=1)
        def convert(self, old):
            with pytest.raises(RuntimeError, match="migrations cannot use db"):
                self.db.execute("SELECT 1")
            return {"keys": list(old["notes"])}

    migrated = migrate_state(Next(), filled(1))
    assert migrated.keys == [1]
    assert migrated.db.execute("SELECT id, price FROM entry").fetchall() == [(1, 7)]


@pytest.mark.parametrize("base", [Replicated, TypedStateMachine])
def test_recipe_moves_the_records_of_a_running_class(base):
    """The manual's query finds each record before, during and after the move."""

    class Shop(base):
        buyers: dict[str, str] = {f"seat {number}": f"buyer {number}" for number in range(2500)}

    (recipe,) = [text for text in blocks("docs/tables.md", "python") if "def move_orders" in text]
    exec(recipe, names := {"__name__": __name__})
    shop = migrate_state(names["Shop"](), Shop())
    for left in (1500, 500, 0):
        assert shop.move_orders() == left
        assert [shop.buyer("seat 0"), shop.buyer("seat 2499"), shop.buyer("none")] == ["buyer 0", "buyer 2499", None]


def test_class_without_tables_refuses_their_snapshot():
    """Going back would lose the rows."""

    class Earlier(Replicated):
        count: int = 0

    with pytest.raises(ValueError, match="tables"):
        migrate_state(Earlier(), filled(1))


def test_snapshot_of_a_plain_database_is_refused():
    """Its tables have no scripts."""
    with pytest.raises(ValueError, match="cannot adopt"):
        Ledger().restore(saved(Member("CREATE TABLE entry (id)").state_machine))


@pytest.mark.parametrize("end", [16, 50, 4096, -100, -1])
def test_cut_snapshot_is_called_truncated(end):
    """It begins as that of a plain database does."""
    with pytest.raises(ValueError, match="is truncated"):
        Ledger().restore(saved(filled(1))[:end])


@pytest.mark.parametrize("name", ["apply", "query", "snapshot", "verify_snapshot", "restore", "migrate", "db"])
def test_override_that_would_miss_the_tables_is_refused(name):
    """That includes one in a later base class."""
    mixin = type("Mixin", (), {name: lambda self: None})
    with pytest.raises(TypeError, match=f"cannot override {name}"):
        type(Ledger)("Both", (Ledger, mixin), {})


@pytest.mark.parametrize("name", ["db", "schema", "sql_functions"])
def test_setting_cannot_be_a_field(name):
    """An annotation would make it one."""
    with pytest.raises(TypeError, match=f"{name} cannot be a field"):
        variant(__annotations__={name: tuple[str, ...]})()


def test_compact_of_any_base_class_runs():
    """The order of the bases does not matter."""

    class Sweeping(Replicated):
        sweeps: int = 0

        def compact(self):
            self.sweeps += 1

    for bases in ((Ledger, Sweeping), (Sweeping, Ledger)):
        ledger = type(Ledger)("Both", bases, {})()
        ledger.compact()
        assert ledger.sweeps == 1


def test_sibling_overrides_what_another_base_only_inherits():
    """Python's order of bases holds for the methods that a class with tables wraps."""

    class First(Caches, Ledger):
        def next_wakeup(self):
            return 100.0

        def compact(self):
            self.count = 100

    class Silent(First): ...

    class Overriding(First):
        helper = functools.cached_property(lambda self: 5)

        def next_wakeup(self):
            return 5.0

        def compact(self):
            self.count = 5

    class Both(Silent, Overriding): ...

    both = Both()
    both.compact()
    assert (both.count, both.next_wakeup(), both.helper) == (5, 5.0, 5)


def test_compact_of_a_plain_mixin_can_change_rows_on_a_node():
    """It can on a plain object too."""

    class Sweeping:
        def compact(self):
            self.db.execute("INSERT INTO entry VALUES (1, 0)")

    ledger = type(Ledger)("Both", (Sweeping, Ledger), {})()
    ledger.use_clock(ManualClock())
    ClockDriver(ledger)
    ledger.compact()
    assert Ledger.keys.decode(ledger.query(Ledger.keys.encode())) == [1]


def test_override_of_compact_still_lets_the_database_compact(monkeypatch):
    """Unread results of clients would otherwise stay on the disk."""
    calls = []
    monkeypatch.setattr(Tables, "compact", lambda self: calls.append(None))
    variant(compact=lambda self: None)().compact()
    assert len(calls) == 1


class Caches:
    helper = functools.cached_property(lambda self: 100)

    @functools.cached_property
    def rows(self):
        return self.db.execute("SELECT count(*) FROM entry").fetchone()

    @functools.cached_property
    def repository(self):
        return [self.db]


class Caching(Caches, Ledger): ...


def test_cached_property_cannot_read_rows():
    """A member that has restarted would compute another value."""
    with pytest.raises(RuntimeError, match="cached_property"):
        _ = Caching().rows


def test_cached_property_can_keep_db_across_a_restore():
    """A helper object may run the statements of a command."""
    ledger = Caching()
    (db,) = ledger.repository
    migrate_state(ledger, filled(1))
    assert db.execute("SELECT id FROM entry").fetchall() == [(1,)]


def test_init_cannot_use_the_tables():
    """The message says to write a script."""
    with pytest.raises(RuntimeError, match="a script"):
        variant(__init__=lambda self: self.db.execute("INSERT INTO entry VALUES (1, 1)"))()


def test_node_refuses_an_object_that_has_used_its_tables():
    """They are outside its data directory."""
    with pytest.raises(ValueError, match="create a new one"):
        ClockDriver(filled(1))


def test_copy_is_refused_and_its_remedy_works():
    """It would share the rows, or lack them."""
    ledger = filled(1)
    with pytest.raises(TypeError, match="migrate_state"):
        copy.deepcopy(ledger)
    assert migrate_state(Ledger(), ledger).keys() == [1]


class App(CompositeStateMachine):
    def __init__(self):
        super().__init__({"ledger": Ledger, "db": sql.SqliteStateMachine})


def test_part_of_a_composite_keeps_its_rows_in_a_snapshot():
    """The other part is a database too."""
    first = App()
    second = App()
    for app in (first, second):
        app.use_clock(ManualClock())
    first.apply(Ledger.add.options(part="ledger").encode(1))
    second.restore(saved(first))
    assert second["ledger"].keys() == [1]


@pytest.mark.parametrize("is_direct", [True, False])
def test_query_within_the_command_of_a_composite_follows_the_rules_of_commands(is_direct):
    """Its result is replicated, so it cannot read what differs between members."""
    app = App()
    app.use_clock(ManualClock())
    ClockDriver(app)
    ledger = app["ledger"]
    ledger.apply(Ledger.add.encode(1))

    def select(text):
        return ledger.select(text) if is_direct else Ledger.select.decode(ledger.query(Ledger.select.encode(text)))

    assert run_with_outbox([], select, "SELECT id FROM entry") == "[(1,)]"
    for refused in ("SELECT sqlite_version()", "DELETE FROM entry"):
        with pytest.raises(sql.Error, match=r"members may differ|only a command"):
            run_with_outbox([], select, refused)


@pytest.mark.slow
def test_check_of_determinism_passes():
    """A query may read the date."""
    commands = [Ledger.add.encode(1), Ledger.add.encode(2, "deferred key"), Ledger.add_each.encode([1, 3, -4])]
    check_determinism(Ledger, commands, queries=[Ledger.select.encode("SELECT *, strftime('%f') FROM entry")])


class Blobs(Ledger):
    @command
    def put(self, key: int, size: int) -> None:
        self.db.execute("REPLACE INTO entry VALUES (?, randomblob(?))", (key, size))


@pytest.mark.slow_variants
@pytest.mark.parametrize("prefix", [b"", b"blobs:"], ids=["alone", "part"])
def test_check_of_determinism_ignores_where_rows_lie_in_the_file(prefix):
    """Smaller rows leave free pages, which a snapshot drops."""
    factory = functools.partial(CompositeStateMachine, {"blobs": Blobs}) if prefix else Blobs
    commands = [prefix + Blobs.put.encode(key, size) for key, size in [(1, 20_000), (2, 9000), (1, 10), (3, 9000)]]
    check_determinism(factory, commands, queries=[], other_processes=False)


@pytest.mark.parametrize(("one", "other"), [("a", b"a"), (b"a\0b", b"a\0c"), (1, 1.5), (b"\xff", b"\xfe")])
def test_dump_of_the_rows_tells_similar_values_apart(one, other):
    """`check_determinism` and the simulator compare states by it."""
    dumps = []
    for value in (one, other):
        ledger = Ledger()
        ledger.db.execute("INSERT INTO entry (value) VALUES (?)", (value,))
        dumps.append(class_database_of(ledger).dump_rows())
    assert dumps[0] != dumps[1]


class Unsteady(Ledger):
    @command
    def draw(self) -> None:
        self.db.execute("INSERT INTO entry (value) VALUES (?)", (random.random(),))


def test_check_of_determinism_finds_a_row_that_varies():
    """No result and no field shows it."""
    with pytest.raises(NotDeterministic):
        check_determinism(Unsteady, [Unsteady.draw.encode()], other_processes=False)
