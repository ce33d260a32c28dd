"""`manage.py octopii_worker`: runs `octopii worker` with the tasks and the cluster of the project."""

import os
import sys
from argparse import ArgumentParser
from typing import Any, Final

from django.core.management import BaseCommand

from octopii.cli import main
from octopii.django.db.cluster import command_options
from octopii.django.jobs import find_database

_OPTIONS: Final = (
    "concurrency", "processes", "max-jobs", "max-memory", "queue", "ttl", "max-blocked", "grace", "log-format",
)  # fmt: skip


class Command(BaseCommand):
    """Passes its options on, and ends the process when the worker ends."""

    help = "Runs the tasks of all applications until SIGTERM or Ctrl-C."

    def add_arguments(self, parser: ArgumentParser) -> None:
        """Add the options."""
        parser.add_argument("--database", default="default", help="The alias of the cluster that keeps the jobs.")
        for name in _OPTIONS:
            parser.add_argument(f"--{name}", action="append", default=[], help="See octopii worker --help.")

    def handle(self, *, database: str, **options: Any) -> None:
        """Run the worker."""
        connection = find_database(database)
        _ = connection.cluster  # fails in a test without this database, which would run the real jobs
        cluster = command_options(connection.settings_dict)
        given = [f"--{name}={value}" for name in _OPTIONS for value in options[name.replace("-", "_")]]
        os.environ["OCTOPII_DJANGO_DATABASE"] = database  # the children of --processes need it too
        sys.argv[1:] = ["worker", "octopii.django.worker", *cluster, *given]
        main()
