"""Tests that try to reach the cluster of the settings, which `manage.py test` runs."""

import asyncio

import django
from django.core.management import call_command
from django.db import connection
from django.test import SimpleTestCase, TestCase
from shop import tasks

from octopii import OctopiiError
from octopii.django import enqueue

KEPT = connection.cluster.kv  # this also opens the connection, which one of Django's guards lets pass


class WithoutDatabase(SimpleTestCase):
    def test_keys_jobs_and_the_worker(self):
        """Django says how to allow the database."""
        with self.assertRaisesMessage(AssertionError, "not allowed"):
            connection.cluster.kv.put("flag", "on")
        with self.assertRaisesMessage(AssertionError, "not allowed"):
            tasks.send_receipt.enqueue(1) if django.VERSION >= (6, 0) else enqueue(tasks.send_receipt, 1)
        with self.assertRaisesMessage(AssertionError, "not allowed"):
            call_command("octopii_worker", "--concurrency=none")

    async def test_on_an_event_loop(self):
        """That has a connection of its own."""
        with self.assertRaisesMessage(AssertionError, "not allowed"):
            await asyncio.to_thread(connection.cluster.kv.put, "flag", "on")


class WithDatabase(TestCase):
    def test_a_client_from_before_the_tests(self):
        """It is closed."""
        with self.assertRaisesMessage(OctopiiError, "closed"):
            KEPT.put("flag", "on")

    async def test_on_an_event_loop(self):
        """Async code may take the client, and call it on a thread."""
        await asyncio.to_thread(connection.cluster.kv.put, "flag", "on")
