"""Imports the modules of `octopii worker`, in the worker and in each of its child processes."""

import io
import os
import sys
from collections.abc import Iterator
from pathlib import Path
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
    if not text.endswith(".py") and os.sep not in text:
        return load_module(text, label=text, field="module")
    path = Path(os.path.abspath(text))
    if not path.exists():
        raise ConfigError(f"there is no file {path}", field="module")
    # Tasks are named after their module, so it needs the name by which the application imports it.
    roots = [root for root in {Path(os.path.abspath(entry)) for entry in ("", *sys.path)} if root in path.parents]
    if not roots:
        text = f"{text} is neither installed nor in the current directory; start the worker where it can be imported"
        raise ConfigError(text, field="module")
    name = ".".join(path.relative_to(max(roots)).with_suffix("").parts).removesuffix(".__init__")
    module = load_module(name, label=name, field="module")
    if path.is_file() and not path.samefile(getattr(module, "__file__", None) or os.devnull):
        raise ConfigError(f"{text} has the name of another module, {module!r}; rename it", field="module")
    return module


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
