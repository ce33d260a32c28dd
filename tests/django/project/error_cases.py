"""Tests of blocks that go on after an error has ended their transaction, which `manage.py test` runs."""

import warnings

from database_cases import LAST_ROW
from django.db import DatabaseError, IntegrityError, transaction
from django.test import TransactionTestCase
from shop.models import Order


class LostTransactions(TransactionTestCase):
    def test_a_block_warns_if_it_has_caught_the_loss_of_its_writes(self):
        """Django rolls it back without an error, as after any error that a block catches."""
        with self.assertWarnsRegex(RuntimeWarning, "has stored nothing"), transaction.atomic():
            Order.objects.create(item="first")
            self.assertRaisesMessage(IntegrityError, "row id", Order.objects.raw(LAST_ROW).__getitem__, 0)

    def test_a_block_in_an_exception_handler_warns_too(self):
        """The exception that its caller is handling says nothing about the block."""
        try:
            Order.objects.get()
        except Order.DoesNotExist:
            self.test_a_block_warns_if_it_has_caught_the_loss_of_its_writes()

    def test_a_block_in_an_exception_handler_does_not_warn_if_it_raises(self):
        """The program gets the error."""
        try:
            Order.objects.get()
        except Order.DoesNotExist:
            with (
                warnings.catch_warnings(record=True, action="always", category=RuntimeWarning) as caught,
                self.assertRaisesMessage(IntegrityError, "row id"),
                transaction.atomic(),
            ):
                Order.objects.create(item="first")
                Order.objects.raw(LAST_ROW)[0]
        assert not caught

    def test_a_block_raises_if_an_inner_block_has_lost_its_writes(self):
        """Its hooks do not run, its later statements are refused, and the next block works."""
        hooks = []
        with self.assertRaisesMessage(DatabaseError, "nothing was committed"), transaction.atomic():
            Order.objects.create(item="first")
            transaction.on_commit(lambda: hooks.append("ran"))
            with self.assertRaisesMessage(IntegrityError, "row id"), transaction.atomic():
                Order.objects.raw(LAST_ROW)[0]
            self.assertRaisesMessage(transaction.TransactionManagementError, "outermost", Order.objects.count)
        with transaction.atomic():
            Order.objects.create(item="next")
        assert ([order.item for order in Order.objects.all()], hooks) == (["next"], [])

    def test_a_block_raises_if_its_first_inner_block_has_lost_the_transaction(self):
        """An import that skips the rows that raise would otherwise skip all, and end without an error."""
        with self.assertRaisesMessage(DatabaseError, "nothing was committed"), transaction.atomic():
            with self.assertRaisesMessage(IntegrityError, "row id"), transaction.atomic():
                Order.objects.raw(LAST_ROW)[0]
            self.assertRaisesMessage(transaction.TransactionManagementError, "outermost", Order.objects.count)

    def test_a_commit_without_autocommit_raises_if_a_block_has_lost_the_transaction(self):
        """Later blocks run, and a rollback makes the connection usable."""
        transaction.set_autocommit(False)
        self.addCleanup(transaction.set_autocommit, True)
        Order.objects.create(item="first")
        with self.assertRaisesMessage(IntegrityError, "row id"), transaction.atomic():
            Order.objects.raw(LAST_ROW)[0]
        with transaction.atomic():
            Order.objects.count()
        self.assertRaisesMessage(DatabaseError, "an earlier error", transaction.commit)
        transaction.rollback()
        assert not Order.objects.exists()
