"""Tests of the option `isolation_level`. "default" and "second" are parts of one cluster, and both have the option."""

import threading
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from unittest import mock

from django.core.exceptions import ImproperlyConfigured
from django.db import OperationalError, connection, connections, transaction
from django.db.migrations import Migration, RunPython
from django.db.migrations.state import ProjectState
from django.db.models import Exists, F
from django.test import SimpleTestCase, TestCase
from shop.models import Order

import octopii
from octopii.django import enqueue

orders = Order.objects
second = orders.db_manager("second")
locked = orders.select_for_update


@octopii.task
def note() -> None:
    pass


def execute(statement):
    return connection.cursor().execute(statement).fetchall()


def holds_turn():
    return connection.connection.holds_turn


def in_threads(function, count=1):
    def run(_):
        with closing(connection):
            return function()

    with ThreadPoolExecutor(count) as pool:
        return list(pool.map(run, range(count)))


@contextmanager
def options(**given):
    """Connect with only these options, apart from the part and the timeout."""
    connection.close()
    with (
        mock.patch.dict(connection.settings_dict, OPTIONS={"part": "main", "timeout": 60, **given}),
        closing(connection),
    ):
        yield


READS = {
    "get": orders.get,
    "exists": orders.exists,
    "iterator": lambda: list(orders.iterator()),
    "get_or_create": lambda: orders.get_or_create(id=1),
    "refresh_from_db": Order(id=1).refresh_from_db,
    "explain": orders.explain,
    "raw": lambda: list(orders.raw("-- all\n select * from shop_order")),
    "with": lambda: execute("WITH a AS (SELECT * FROM shop_order) SELECT * FROM a"),
    "the mark as a value": orders.filter(item="/* FOR UPDATE */").count,
    "count, from which Django drops the lock": locked().count,
}
WRITES = {
    "create": orders.create,
    "update": lambda: orders.update(item="new"),
    "delete": lambda: orders.all().delete(),
    "get_or_create": lambda: orders.get_or_create(id=2),
    "with": lambda: execute("WITH a AS (SELECT 1) DELETE FROM shop_order"),
}
LOCKS = {
    "savepoint": transaction.atomic(lambda: None),
    "select_for_update": locked().get,
    "nowait": locked(nowait=True).get,
    "skip_locked": locked(skip_locked=True).first,
    "of": locked(of=["self"]).get,
    "no_key": locked(no_key=True).get,
    "no row": locked().filter(id=2).first,
    "subquery": orders.filter(id__in=locked().values("id")).get,
    "Exists": orders.filter(Exists(locked())).get,
    "exists": locked().exists,
    "iterator": lambda: next(locked().iterator()),
    "get_or_create of a row": lambda: locked().get_or_create(id=1),
    "refresh_from_db": lambda: Order(id=1).refresh_from_db(from_queryset=locked()),
    "raw": lambda: execute("SELECT * FROM shop_order /* FOR UPDATE */"),
}


class WithOneOrder(SimpleTestCase):
    databases = "__all__"

    def setUp(self):
        orders.all().delete()
        orders.create(id=1, item="0")


class Turns(WithOneOrder):
    def test_reads_take_no_turn(self):
        """Other writers need not wait for them."""
        for name, read in READS.items():
            with self.subTest(name), transaction.atomic():
                read()
                assert not holds_turn()

    def test_reads_write_no_log_entry(self):
        """The best try counts, because the leases of earlier tests also cause entries."""

        def entries():
            before = connection.cluster.node_status()["commit_index"]
            transaction.atomic(orders.get)()
            return connection.cluster.node_status()["commit_index"] - before

        assert min(entries() for _ in range(5)) == 0

    def test_reads_pass_an_open_writer(self):
        """They see only what is committed."""
        with transaction.atomic():
            orders.update(item="new")
            assert in_threads(transaction.atomic(lambda: orders.get().item)) == ["0"]

    def test_reads_see_a_commit_during_their_block(self):
        """This is what the option gives up."""
        with transaction.atomic():
            orders.get()
            in_threads(WRITES["update"])
            assert orders.get().item == "new"

    def test_reads_see_the_writes_of_their_block(self):
        """After the first write, they run in the transaction."""
        with transaction.atomic():
            orders.update(item="new")
            assert orders.get().item == "new"

    def test_writes_and_locks_take_the_turn(self):
        """Each does so after a read, and the block keeps the turn."""
        for name, statement in (WRITES | LOCKS).items():
            with self.subTest(name), transaction.atomic():
                orders.get()
                statement()
                orders.count()
                transaction.set_rollback(True)
                assert holds_turn()

    def test_writes_are_rolled_back(self):
        """That includes a write that begins like a query."""
        for name, write in WRITES.items():
            with self.subTest(name):
                with transaction.atomic():
                    write()
                    transaction.set_rollback(True)
                assert orders.get().item == "0"

    def test_an_iterator_survives_the_first_write(self):
        """Its result has several pages, and the block changes the table between them."""
        orders.bulk_create(Order(item="x" * 10_000) for _ in range(600))
        with transaction.atomic():
            rows = orders.order_by("id").iterator(chunk_size=10)
            next(rows).delete()
            assert sum(1 for _ in rows) == 600

    def test_select_for_update_takes_the_turn_without_autocommit(self):
        """Django sends no BEGIN there."""
        with closing(connection):
            transaction.set_autocommit(False)
            locked().get()
            assert holds_turn()

    def test_select_for_update_needs_a_transaction(self):
        """It would protect nothing."""
        self.assertRaisesMessage(transaction.TransactionManagementError, "outside of a transaction", locked().get)

    def test_a_job_follows_a_block_that_only_reads(self):
        """It exists after a commit, and not after a rollback."""
        for is_rolled_back, count in ((True, 0), (False, 1)):
            with transaction.atomic():
                orders.get()
                enqueue(note)
                orders.get()
                transaction.set_rollback(is_rolled_back)
            assert len(connection.cluster.jobs.list()) == count

    def test_a_migration_stays_atomic(self):
        """It reads, writes and then fails."""

        def change(*_):
            orders.get().delete()
            raise KeyError

        migration = Migration("change", "shop")
        migration.operations = [RunPython(change)]
        with suppress(KeyError), connection.schema_editor() as editor:
            migration.apply(ProjectState(), editor)
        assert orders.exists()


class Updates(WithOneOrder):
    def check_increments(self, increment):
        """In each round, all threads have read the row before one of them changes it."""
        barrier = threading.Barrier(3, timeout=60)

        def run():
            for _ in range(5):
                with transaction.atomic():
                    orders.get()
                    barrier.wait()
                    increment()

        in_threads(run, 3)
        assert orders.get().item == "15"

    def test_select_for_update_loses_no_update(self):
        """The value is computed in Python."""
        self.check_increments(lambda: orders.update(item=int(locked().get().item) + 1))

    def test_f_loses_no_update(self):
        """The value is computed in SQL."""
        self.check_increments(lambda: orders.update(item=F("item") + 1))

    def test_update_or_create_loses_no_update(self):
        """The function of its defaults runs while the row is locked."""
        defaults = {"item": lambda: int(orders.get().item) + 1}
        in_threads(lambda: [orders.update_or_create(id=1, defaults=defaults) for _ in range(5)], 3)
        assert orders.get().item == "15"


class TwoDatabases(WithOneOrder):
    def test_a_block_reads_while_the_other_database_writes(self):
        """`ATOMIC_REQUESTS` opens a block in each database."""
        with transaction.atomic(), transaction.atomic("second"):
            orders.get()
            second.create()
            assert orders.count() == 1

    def test_a_second_turn_is_refused(self):
        """The thread would wait for itself."""
        for name, statement in (WRITES | LOCKS).items():
            with self.subTest(name), transaction.atomic("second"), transaction.atomic():
                second.create()
                self.assertRaisesMessage(OperationalError, "on_commit", statement)

    def test_a_copy_of_the_only_connection_is_refused_the_turn(self):
        """A thread can wait for itself even if the settings have one database."""
        only = {"default": connection.settings_dict}
        with mock.patch.object(connections, "settings", only), closing(connection.copy()) as copy, transaction.atomic():
            orders.create()
            self.assertRaisesMessage(OperationalError, "on_commit", copy.cursor().execute, "DELETE FROM shop_order")


class Settings(WithOneOrder):
    def test_the_default_is_serializable(self):
        """The first read takes the turn, as it does if the level is named."""
        for given in ({}, {"isolation_level": None}, {"isolation_level": "SERIALIZABLE"}):
            with self.subTest(given), options(**given), transaction.atomic():
                orders.get()
                assert holds_turn()

    def test_the_default_refuses_select_for_update_outside_of_a_transaction(self):
        """It would protect nothing."""
        with options():
            self.assertRaisesMessage(transaction.TransactionManagementError, "outside of a transaction", locked().get)

    def test_the_default_accepts_each_lock_in_a_block(self):
        for name, statement in LOCKS.items():
            with self.subTest(name), options(), transaction.atomic():
                statement()
                assert holds_turn()

    def test_the_default_takes_the_turn_for_select_for_update_without_autocommit(self):
        """Django sends no BEGIN there, and takes the read for a part of a transaction."""
        with options():
            transaction.set_autocommit(False)
            locked().get()
            assert holds_turn()

    def test_an_immediate_block_takes_the_turn(self):
        """`transaction_mode` wins over the level."""
        with options(isolation_level="read committed", transaction_mode="IMMEDIATE"), transaction.atomic():
            assert holds_turn()

    def test_a_wrong_level_is_refused(self):
        """The error names the right ones."""
        for level in ("repeatable read", "read_committed", 2):
            with self.subTest(level), options(isolation_level=level):
                self.assertRaisesMessage(ImproperlyConfigured, '"serializable" or "read committed"', orders.get)

    def test_features_can_be_patched(self):
        """The tests of applications do that with every backend."""
        with mock.patch.object(connection.features, "has_select_for_update", False):
            assert locked().get().id == 1


class InTestCase(TestCase):
    @classmethod
    def setUpTestData(cls):
        orders.get_or_create(item="of the class")

    def test_the_data_of_the_class_is_visible(self):
        """It is never committed, so only reads in the transaction find it."""
        assert orders.get(item="of the class") == locked().get(item="of the class")
