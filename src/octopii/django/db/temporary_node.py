"""The program of a node for tests. It prints its address, and runs until its input has a line or ends.

So it stops and deletes its files even if the tests are killed. In a process of its own, it is safe from their mocks.
"""

import pkgutil
import sys
import tempfile
from functools import partial

from octopii import BlockingNode, Config, NoFsync, sql
from octopii.machines import CompositeStateMachine

_DISK_RESERVE_BYTES = 64 << 10  # tests should also run on a disk that is nearly full


def _serve(state_machine: str, part: str) -> None:
    output, sys.stdout = sys.stdout, sys.stderr  # the user's class may print
    factory = pkgutil.resolve_name(state_machine)
    if part and isinstance(factory, type) and issubclass(factory, sql.SqliteStateMachine):
        for name in reversed(part.split(":")):
            factory = partial(CompositeStateMachine, {name: factory})
    with tempfile.TemporaryDirectory(prefix="octopii-test-") as directory:
        config = Config(
            bind_addr="127.0.0.1:0",
            data_dir=directory,
            is_initial_leader=True,
            fsync_schedule=NoFsync(),
            disk_low_water_bytes=0,
            disk_reserve_bytes=_DISK_RESERVE_BYTES,
        )
        with BlockingNode(config, factory()) as node:
            output.write(f"{node.address}\n")
            output.flush()
            sys.stdin.readline()


if __name__ == "__main__":
    _serve(*sys.argv[1:])
