"""Tests of databases that are parts of one cluster, which `manage.py test` runs."""

from django.db import connections
from django.test import TestCase, TransactionTestCase
from parts import Counter
from shop.models import Order

from octopii import CommandError, LockNotHeld, sql, task


@task
def greet() -> None:
    """Do nothing."""


class Parts(TestCase):
    databases = frozenset({"default", "second", "third"})

    def test_each_part_has_its_own_rows(self):
        """Each has an open transaction."""
        for alias in self.databases:
            Order.objects.using(alias).create(item=alias)
            assert Order.objects.using(alias).get().item == alias


class Mirror(TransactionTestCase):
    databases = frozenset({"default", "mirror"})

    def test_a_mirror_has_the_part_of_its_primary(self):
        """The node has no other."""
        assert not Order.objects.using("mirror").exists()


class Clients(TransactionTestCase):
    databases = "__all__"

    def setUp(self):
        self.first = connections["default"].cluster
        self.second = connections["second"].cluster

    def test_parts_and_mirrors_share_their_keys(self):
        """A database with another `TEST["NAME"]` does not."""
        self.second.kv.put("shared", "yes")
        assert [alias for alias in connections if connections[alias].cluster.kv.get("shared") is None] == ["apart"]

    def test_a_lease_keeps_a_shared_key(self):
        """The key ends with the lease."""
        with self.second.lease(ttl=60) as lease:
            self.second.kv.put("leased", "yes", lease=lease)
            assert self.first.kv.get("leased") is not None
        assert self.first.kv.get("leased") is None

    def test_parts_share_their_locks(self):
        """Both clients list them."""
        with self.second.lock("a"), self.second.semaphore("b", limit=2):
            assert len(self.first.list_locks()) == len(self.second.list_locks()) == 2

    def test_a_lock_fences_a_shared_key(self):
        """The node with the keys knows the lock."""
        with self.second.lock("key") as lock:
            self.second.kv.put("fenced", "yes", fence=lock)

    def test_a_lock_fences_a_command(self):
        """The command runs on the part's own node, and only while the lock is held."""
        with self.second.lock("command") as lock:
            add = Counter.add.options(fence=lock)
            assert self.second.call(add) == 1
            with self.assertRaisesMessage(CommandError, "part"):
                self.second.propose(b"reaches the state machine", fence=lock)
        with self.assertRaisesMessage(LockNotHeld, "released"):
            self.second.call(add)

    def test_the_client_of_a_part_sees_its_jobs(self):
        """They are on the node with the part's rows."""
        connections["second"].enqueue(greet)
        assert len(self.second.jobs.list()) == 1

    def test_the_client_of_a_part_reaches_its_rows(self):
        """It can open a connection of its own."""
        Order.objects.using("second").create(item="tea")
        database = sql.connect(self.second, part="second", autocommit=True)
        assert database.execute("SELECT item FROM shop_order").fetchall() == [("tea",)]
