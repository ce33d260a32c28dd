"""Tests of the database backend, which `manage.py test` runs."""

import datetime
import io
import tempfile
from contextlib import closing
from unittest import mock

from django.apps import apps
from django.contrib.auth.models import User
from django.core.exceptions import ImproperlyConfigured
from django.core.management import call_command
from django.db import DatabaseError, IntegrityError, connection, transaction
from django.db.migrations import AddConstraint, Migration, RemoveConstraint
from django.db.migrations.state import ProjectState
from django.db.models import CheckConstraint, F, Q, StdDev, UniqueConstraint
from django.db.models.functions import TruncDay
from django.test import TestCase, TransactionTestCase
from django.test.utils import CaptureQueriesContext
from shop.models import Order

import octopii
from octopii.django import enqueue


@octopii.task
def note(text: str) -> None:
    pass


class Queries(TestCase):
    def test_the_admin(self):
        """A user logs in, adds an order and finds it."""
        User.objects.create_superuser("ann", password="secret")
        self.client.post("/admin/login/", {"username": "ann", "password": "secret"})
        self.client.post("/admin/shop/order/add/", {"item": "tea"})
        self.assertContains(self.client.get("/admin/shop/order/"), "1 order")
        self.assertContains(self.client.get("/admin/auth/user/?q=an"), "1 user")

    def test_functions_in_a_transaction(self):
        """Time zones, mathematics, patterns and statistics work where every member has to compute them."""
        Order.objects.bulk_create([Order(id=2, item="Tea"), Order(id=4, item="100%")])
        Order.objects.update(at=datetime.datetime(2030, 7, 1, 23, tzinfo=datetime.UTC))
        tea = Order.objects.annotate(day=TruncDay("at"), cube=F("id") ** 3).order_by("?").get(item__iregex="^t")
        assert (tea.day.isoformat(), tea.cube) == ("2030-07-02T00:00:00+02:00", 8)
        assert Order.objects.aggregate(it=StdDev("id")) == {"it": 1}

    def test_patterns_are_those_of_python(self):
        """A column can be the pattern too. Lookaround is an error. A custom lookup can still use Django's operator."""
        Order.objects.bulk_create(Order(item=each) for each in ("Zoë", "René", "Ren", "end\n", r"^\W"))
        self.assertRaisesMessage(DatabaseError, "no lookaround", Order.objects.filter(item__regex="a(?=b)").count)
        items = Order.objects.order_by("id").values_list("item", flat=True)
        assert list(items.filter(item__regex=r"^\w+$")) == ["Zoë", "René", "Ren", "end\n"]
        assert list(items.filter(item__iregex=r"\bren\b")) == ["Ren"]
        assert list(items.exclude(item__regex=F("item"))) == []
        assert list(items.extra(where=[f"item {connection.operators['iregex']}"], params=["^zo"])) == ["Zoë"]

    def test_placeholders_and_the_record_of_queries(self):
        """Both styles work, and a percent sign is doubled only in a statement with parameters."""
        with self.assertNumQueries(3) as queries, connection.cursor() as cursor:
            assert cursor.execute("SELECT %s, '%%s'", ["it's"]).fetchall() == [("it's", "%s")]
            assert cursor.execute("SELECT %(a)s, '%%'", {"a": 1}).fetchall() == [(1, "%")]
            assert cursor.execute("SELECT '%%'").fetchall() == [("%%",)]
        assert queries[0]["sql"] == "SELECT 'it''s', '%s'"

    def test_dumpdata_and_loaddata(self):
        """`loaddata` tries to turn foreign keys off, here inside a transaction."""
        Order.objects.create(item="tea")
        with tempfile.TemporaryDirectory() as directory:
            call_command("dumpdata", "shop", output=f"{directory}/shop.json", verbosity=0)
            Order.objects.all().delete()
            call_command("loaddata", f"{directory}/shop.json", stdout=io.StringIO())
        assert Order.objects.get().item == "tea"

    def test_bulk_update_of_many_rows(self):
        """Django chooses a batch size whose parameters SQLite accepts."""
        orders = Order.objects.bulk_create(Order(item="tea") for _ in range(7_000))
        assert Order.objects.bulk_update(orders, ["item", "has_receipt"]) == 7_000

    def test_batches_of_long_texts(self):
        """Together, the texts are too large for one statement. A single long text does not make all batches small."""
        long, short = [Order(item="x" * 700_000) for _ in range(100)], [Order(item="tea") for _ in range(2_000)]
        Order.objects.bulk_create(long)
        assert Order.objects.count() == 100
        assert connection.ops.bulk_batch_size([Order.item.field], [long[0], *short]) >= 500

    def test_a_wrong_option(self):
        """It is not ignored."""
        with mock.patch.dict(connection.settings_dict["OPTIONS"], tls_ca="ca.pem"):
            self.assertRaisesMessage(ImproperlyConfigured, "no option tls_ca;", connection.get_connection_params)
            self.assertRaisesMessage(
                ImproperlyConfigured, 'init_command to "PRAGMA query_only=ON"', connection.client.runshell, []
            )


class Transactions(TransactionTestCase):
    def test_a_connection_that_only_reads(self):
        """The error for an unknown option names this way."""
        reader = connection.copy()
        reader.settings_dict["OPTIONS"]["init_command"] = "PRAGMA query_only=ON"
        with closing(reader), reader.cursor() as cursor:
            self.assertRaisesMessage(DatabaseError, "readonly", cursor.execute, "DELETE FROM shop_order")
            assert cursor.execute("SELECT count(*) FROM shop_order").fetchall() == [(0,)]

    def test_a_block_does_not_go_on_without_its_transaction(self):
        """Otherwise its later writes would be committed, and its earlier ones not."""
        with transaction.atomic():
            Order.objects.create(item="first")
            self.assertRaisesMessage(IntegrityError, "row id", Order.objects.raw(LAST_ROW).__getitem__, 0)
            self.assertRaisesMessage(transaction.TransactionManagementError, "", Order.objects.create, item="second")
        assert not Order.objects.exists()

    def test_jobs_follow_transactions_and_savepoints(self):
        """Outside of a transaction, a job is made at once."""
        kept = [enqueue(note, "alone")]
        with transaction.atomic():
            kept.append(enqueue(note, "committed"))
            with transaction.atomic():
                enqueue(note, "in a savepoint")
                transaction.set_rollback(True)
        with transaction.atomic():
            enqueue(note, "rolled back")
            transaction.set_rollback(True)
        assert [job.id for job in connection.cluster.jobs.list(task=note)] == [job.id for job in kept]


SCHEMA = """
CREATE TABLE parent (id INTEGER PRIMARY KEY, code); CREATE UNIQUE INDEX codes ON parent (code);
CREATE TABLE "The Child" (id INTEGER PRIMARY KEY, code REFERENCES PARENT (code));
CREATE TABLE bystander (id INTEGER PRIMARY KEY, other REFERENCES bystander (id));
CREATE TABLE switch (x); CREATE TRIGGER fires AFTER INSERT ON switch BEGIN DELETE FROM parent; END;
INSERT INTO parent VALUES (1, 1); INSERT INTO "The Child" VALUES (1, 1);
"""
HARMFUL = [
    "/* DELETE FROM bystander */ delete from main.[Parent]",
    "UPDATE OR IGNORE `the child` SET code = 2",
    "REPLACE INTO 'parent' VALUES (1, 2)",
    "WITH a AS (SELECT replace('update x', 'a', 'b')) INSERT INTO\"The Child\"SELECT 2, 2 FROM a",
    "DROP TABLE IF EXISTS parent",
    "DROP INDEX codes",
    "INSERT INTO switch VALUES (1)",
    "CREATE TRIGGER new AFTER INSERT ON bystander BEGIN DELETE FROM parent; END|INSERT INTO bystander VALUES (1, 1)",
    "ALTER TABLE parent ADD COLUMN other DEFAULT 7 REFERENCES bystander (id)",
    "CREATE TABLE new (id INTEGER PRIMARY KEY, x REFERENCES parent)|INSERT INTO new VALUES (1, 7)|"
    "ALTER TABLE new RENAME TO newer",
]


class Migrations(TransactionTestCase):
    def setUp(self):
        connection.cursor().executescript(SCHEMA)
        tables = ('"The Child"', "parent", "bystander", "switch", "empty")
        self.addCleanup(connection.connection.executescript, "".join(f"DROP TABLE IF EXISTS {t};" for t in tables))

    def checks(self, *statements):
        """Return the checks of foreign keys at the end of a migration."""
        with CaptureQueriesContext(connection) as queries, connection.schema_editor() as editor:
            for each in statements:
                editor.execute(each)
        return [each["sql"].removeprefix("PRAGMA foreign_key_check") for each in queries if "key_check" in each["sql"]]

    def test_only_affected_tables_are_checked(self):
        """Those are the changed tables, and the tables that refer to them."""
        assert self.checks("CREATE TABLE empty (x)", "SELECT * FROM parent", "ALTER TABLE parent ADD COLUMN y") == []
        assert self.checks("CREATE INDEX plain ON parent (y)") == self.checks("DROP INDEX plain") == []
        assert self.checks("UPDATE parent SET y = 1") == ['("The Child")']
        assert self.checks("INSERT INTO bystander VALUES (1, 1)") == ['("bystander")']

    def test_broken_keys_are_found(self):
        """That also holds for statements that avoid Django's cursors, and for the work of triggers."""
        for statements in HARMFUL:
            with self.subTest(statements):
                editor = connection.schema_editor().__enter__()
                for each in statements.split("|"):
                    connection.connection.execute(each)
                try:
                    with self.assertRaisesMessage(DatabaseError, "foreign key"):
                        editor.__exit__(None, None, None)
                finally:  # Django leaves the transaction open
                    editor.atomic.__exit__(DatabaseError, None, None)
                    connection.enable_constraint_checking()

    def test_a_check_and_an_index_with_a_pattern(self):
        """They agree with the lookup. The remedy for a check with `REGEXP` is to remove it and add it again."""
        word = CheckConstraint(name="word", condition=Q(item__regex=r"^\w+$"))
        unique = UniqueConstraint("item", name="once", condition=Q(item__iregex=r"^\w\b"))
        with mock.patch.dict(connection.operators, regex="REGEXP %s"):
            self.set_constraints([word])
        self.addCleanup(self.set_constraints, [])
        self.assertRaisesMessage(IntegrityError, "word", Order.objects.create, item="é")
        self.set_constraints([])
        self.set_constraints([word, unique])
        Order.objects.bulk_create(Order(item=each) for each in ("é", "éé", "éé"))
        self.assertRaisesMessage(IntegrityError, "word", Order.objects.create, item="é!")
        self.assertRaisesMessage(IntegrityError, "UNIQUE", Order.objects.create, item="é")

    def set_constraints(self, constraints):
        """Replace the constraints of the orders, as migrations do."""
        state = getattr(self, "state", None) or ProjectState.from_apps(apps)
        migration = Migration("constraints", "shop")
        old = state.models["shop", "order"].options["constraints"]
        migration.operations = [RemoveConstraint("order", each.name) for each in old]
        migration.operations += [AddConstraint("order", each) for each in constraints]
        with connection.schema_editor() as editor:
            self.state = migration.apply(state, editor)

    def test_a_script_and_an_explicit_check_cover_all_tables(self):
        """The check that a migration calls by itself is not the one at its end."""
        with self.assertRaisesMessage(IntegrityError, "The Child"), connection.schema_editor(atomic=False):
            connection.cursor().executescript("SELECT 1; DELETE FROM parent")
        with connection.schema_editor():
            self.assertRaisesMessage(IntegrityError, "The Child", connection.check_constraints)


LAST_ROW = f"INSERT INTO shop_order (id, item, has_receipt, at) VALUES ({2**63 - 1}, '', 0, '') RETURNING id"
