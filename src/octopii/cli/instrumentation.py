"""Keeps `opentelemetry-instrument` at work in the processes that continue a command.

It works through a directory in `PYTHONPATH`. Its older releases remove that directory from the variable when Python
starts, so a worker's children, and a node that has restarted for its hash seed, would have no spans.
"""

import os
import sys

_DIRECTORY = os.path.join("opentelemetry", "instrumentation", "auto_instrumentation")


def instrumented_environment() -> dict[str, str]:
    """Return a copy of the environment, in which a new interpreter is instrumented if this one is."""
    given = os.environ.get("PYTHONPATH", "").split(os.pathsep)
    removed = [entry for entry in sys.path if entry.endswith(_DIRECTORY) and entry not in given]
    return os.environ | ({"PYTHONPATH": os.pathsep.join(filter(None, removed + given))} if removed else {})
