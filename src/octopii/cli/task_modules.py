"""Imports the modules of `octopii worker`, in the worker and in each of its child processes."""

import io
import sys
from collections.abc import Iterator
from types import ModuleType

from octopii.cli.common import load_module
from octopii.cli.log_output import join_application_logging
from octopii.errors import ConfigError
from octopii.jobs.hooks import around_job
from octopii.jobs.tasks import RunningJob


def load_task_module(text: str) -> ModuleType:
    """Import a module by its name or its path; raises `ConfigError`."""
    if ":" in text:
        raise ConfigError(
            f"name only the module, {text.partition(':')[0]}: a worker runs all its tasks", field="module"
        )
    return load_module(text, field="module")


def set_up_output(log_format: str, modules: list[ModuleType]) -> None:
    """Show what tasks log, unless their modules have set up logging, and what they print without a delay."""
    output = join_application_logging(log_format, [module.__name__ for module in modules])
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)

    @around_job
    def keep_logging(_job: RunningJob) -> Iterator[None]:
        """Log a failure even if the job itself has set up logging, as by a late `django.setup()`."""
        try:
            yield
        finally:
            output.attach()
