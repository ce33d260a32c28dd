"""`octopii locks`: lists who holds and who waits for each lock, semaphore and election."""

import msgspec
from rich.table import Table

from octopii import BlockingClient
from octopii.cli.common import Cluster, JsonOption, cluster_command, print_json, table_console
from octopii.cli.terminal import escape_controls
from octopii.client.api.calls import blocking
from octopii.client.api.lock_list import LockInfo, find_holder
from octopii.store.messages import Holder

MAX_SHOWN_CLIENTS = 5
"""Holders, and waiters, that the table names for each lock."""


@cluster_command()
def locks(cluster: Cluster, as_json: JsonOption = False) -> None:
    """List the locks, semaphores and elections in use, with their holders and waiters.

    The table names the first few of them, in the order in which they asked. JSON has all, each with its token.
    """
    with cluster.connect() as client:
        found = [(lock, _held_seconds(client, lock)) for lock in client.list_locks()]
    if as_json:
        print_json([_record(lock, seconds) for lock, seconds in found])
        return
    table = Table(box=None, pad_edge=False)
    for heading in ("kind", "name", "limit", "holders", "waiters"):
        table.add_column(heading, overflow="fold")
    for lock, seconds in found:
        holders = _names(lock.holders) + ("" if seconds is None else f" (for {seconds:.1f} s)")
        cells = (lock.kind, lock.name, str(lock.limit), holders, _names(lock.waiters))
        table.add_row(*(escape_controls(cell).replace("\n", "\\n") for cell in cells))
    table_console().print(table)


def _held_seconds(client: BlockingClient, lock: LockInfo) -> float | None:
    """Only the turn of SQL's writers is worth a query of its own. It may have another holder by now."""
    holder, seconds = blocking(find_holder)(client, lock.kind, lock.name) if lock.kind == "sql" else (None, None)
    return seconds if holder is not None and holder.token == lock.holders[0].token else None


def _record(lock: LockInfo, seconds: float | None) -> dict[str, object]:
    holders, waiters = ([msgspec.structs.asdict(each) for each in group] for group in (lock.holders, lock.waiters))
    if seconds is not None:
        holders[0]["held_seconds"] = round(seconds, 3)
    return {"kind": lock.kind, "name": lock.name, "limit": lock.limit, "holders": holders, "waiters": waiters}


def _names(clients: list[Holder]) -> str:
    names, more = ", ".join(each.name for each in clients[:MAX_SHOWN_CLIENTS]), len(clients) - MAX_SHOWN_CLIENTS
    return f"{names} and {more:,} more" if more > 0 else names or "-"
