"""`octopii locks`: lists who holds and who waits for each lock, semaphore and election."""

import msgspec
from rich.table import Table

from octopii.cli.common import Cluster, JsonOption, cluster_command, print_json, table_console
from octopii.cli.terminal import escape_controls
from octopii.client.api.lock_list import LockInfo
from octopii.store.messages import Holder

MAX_SHOWN_CLIENTS = 5
"""Holders, and waiters, that the table names for each lock."""


@cluster_command()
def locks(cluster: Cluster, as_json: JsonOption = False) -> None:
    """List the locks, semaphores and elections in use, with their holders and waiters.

    The table names the first few of them, in the order in which they asked. JSON has all, each with its token.
    """
    with cluster.connect() as client:
        found = client.list_locks()
    if as_json:
        print_json([_record(lock) for lock in found])
        return
    table = Table(box=None, pad_edge=False)
    for heading in ("kind", "name", "limit", "holders", "waiters"):
        table.add_column(heading, overflow="fold")
    for lock in found:
        cells = (lock.kind, lock.name, str(lock.limit), _names(lock.holders), _names(lock.waiters))
        table.add_row(*(escape_controls(cell).replace("\n", "\\n") for cell in cells))
    table_console().print(table)


def _record(lock: LockInfo) -> dict[str, object]:
    holders, waiters = ([msgspec.structs.asdict(each) for each in group] for group in (lock.holders, lock.waiters))
    return {"kind": lock.kind, "name": lock.name, "limit": lock.limit, "holders": holders, "waiters": waiters}


def _names(clients: list[Holder]) -> str:
    names, more = ", ".join(each.name for each in clients[:MAX_SHOWN_CLIENTS]), len(clients) - MAX_SHOWN_CLIENTS
    return f"{names} and {more:,} more" if more > 0 else names or "-"
