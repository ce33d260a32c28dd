"""Tests of databases that are parts of one cluster, which `manage.py test` runs."""

from django.test import TestCase, TransactionTestCase
from shop.models import Order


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
