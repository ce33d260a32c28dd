"""Django's database and tasks on one cluster. It needs `pip install 'octopii[django]'`.

    INSTALLED_APPS += ["octopii.django"]
    DATABASES = {"default": {"ENGINE": "octopii.django.db", "NAME": "10.0.0.1:5001,10.0.0.2:5001,10.0.0.3:5001"}}
    TASKS = {"default": {"BACKEND": "octopii.django.tasks.OctopiiBackend"}}

This package uses only the public names of Octopii.

state_machine    `DjangoSqlite`, which the nodes run: SQLite with the functions that Django's queries call
dates            those of the functions that deal with dates and time zones
db               the database backend, and the nodes that tests start
jobs             `enqueue`, for Octopii's own tasks
task_backend     the backend for `django.tasks`, from Django 6 on; `tasks` exports it
worker           the module that `manage.py octopii_worker` gives to a worker
"""

from octopii.django.jobs import enqueue
from octopii.django.state_machine import DjangoSqlite

__all__ = ["DjangoSqlite", "enqueue"]
