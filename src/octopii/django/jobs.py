"""Jobs of Octopii's own tasks in Django's transactions."""

from typing import Any, ParamSpec

from octopii import Task
from octopii.sql import PendingJob

P = ParamSpec("P")


def enqueue(task: Task[P, Any], /, *args: P.args, **kwargs: P.kwargs) -> PendingJob:
    """Make a job of a function with `@octopii.task`. Inside `atomic()`, it is part of the transaction.

    For a database other than the default, call `connections[alias].enqueue`.
    """
    job: PendingJob = find_database("default").enqueue(task, *args, **kwargs)
    return job


def find_database(alias: str) -> Any:
    """Return this thread's connection to a database. Raises `ImproperlyConfigured` unless that is a cluster."""
    from django.core.exceptions import ImproperlyConfigured  # nodes import this package, and need no Django
    from django.db import connections

    if alias not in connections or not hasattr(connections[alias], "enqueue"):
        raise ImproperlyConfigured(
            f'jobs are kept in the cluster of DATABASES["{alias}"], so that needs the ENGINE "octopii.django.db"'
        )
    return connections[alias]
