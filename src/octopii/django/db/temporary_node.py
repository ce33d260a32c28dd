"""The program of a node for tests. It prints its address, and runs until its input has a line or ends.

So it stops and deletes its files even if the tests are killed. In a process of its own, it is safe from their mocks.
"""

import logging
import pkgutil
import sys
import tempfile
from functools import partial
from typing import Any

from octopii import NoFsync, sql
from octopii.machines import CompositeStateMachine
from octopii.testing.cluster import LocalCluster

_SETTINGS: dict[str, Any] = {
    "fsync_schedule": NoFsync(),
    "election_timeout": 1.0,  # the default; a single node gains nothing from quick elections
    "stop_timeout": 5.0,  # the data is deleted anyway, and a command may hang
}


def _serve(state_machine: str, part: str) -> None:
    output, sys.stdout = sys.stdout, sys.stderr  # the user's class may print
    factory = pkgutil.resolve_name(state_machine)
    if part and isinstance(factory, type) and issubclass(factory, sql.SqliteStateMachine):
        for name in reversed(part.split(":")):
            factory = partial(CompositeStateMachine, {name: factory})
    with (
        tempfile.TemporaryDirectory(prefix="octopii-test-") as directory,
        LocalCluster(factory, directory=directory, nodes=1, **_SETTINGS) as cluster,
    ):
        output.write(f"{cluster.addresses[1]}\n")
        output.flush()
        sys.stdin.readline()
        logging.disable(logging.WARNING)  # advice on saving the data would be of no use


if __name__ == "__main__":
    _serve(*sys.argv[1:])
