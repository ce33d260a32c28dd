"""The trace of a view and its task. On Python 3.11 that is one of Octopii's own, and from Django 6 on one of Django."""

import subprocess
import sys

import pytest

from octopii.django import DjangoSqlite
from tests.manual.documents import ROOT

pytestmark = pytest.mark.integration

PROGRAM = """
import django, sys
from django.conf import settings
from django.db import connection, transaction
import octopii.django
from tests.support.spans import recording

settings.configure(
    DATABASES={"default": {"ENGINE": "octopii.django.db", "NAME": sys.argv[1], "OPTIONS": {"timeout": 60}}},
    TASKS={"default": {"BACKEND": "octopii.django.tasks.OctopiiBackend"}},
)
django.setup()

def count() -> None:
    with connection.cursor() as cursor:
        cursor.execute("SELECT count(*) FROM sqlite_schema")

if django.VERSION >= (6, 0):
    from django.tasks import task
    from octopii.django.task_backend import find_runners
    enqueue = (count := task(count)).enqueue
    (runner,) = find_runners("default")
else:
    runner = octopii.task(count, name="__main__.count")
    enqueue = lambda: octopii.django.enqueue(runner)

with recording() as spans, octopii.BlockingWorker(connection.cluster, runner):
    with spans.request("view"), transaction.atomic():
        enqueue()
    connection.cluster.jobs.get(connection.cluster.jobs.list()[0].id).result(60)
print(*spans.paths(), sep="\\n")
"""


def test_a_task_belongs_to_the_trace_of_its_view(octopii_cluster):
    """So do the statements of both."""
    address = octopii_cluster(DjangoSqlite, nodes=1).addresses[1]
    found = subprocess.check_output([sys.executable, "-c", PROGRAM, address], cwd=ROOT, text=True).splitlines()
    assert "view > enqueue __main__.count > process __main__.count > SELECT sqlite_schema" in found
    assert "view > COMMIT" in found
    assert [path for path in found if not path.startswith("view")] == ["job.result"]
