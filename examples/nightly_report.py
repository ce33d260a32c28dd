"""A script that cron starts on every host at the same time, and whose work is done once a day.

    OCTOPII_CLUSTER=10.0.0.1:5001,10.0.0.2:5001,10.0.0.3:5001 python nightly_report.py

The lock lets one host work at a time. The key says that the work of today is done, for the hosts that come later. If a
host dies while it works, the next one gets the lock and does the work.
"""

import os
from datetime import date
from pathlib import Path

from octopii import BlockingClient


def write_report(client: BlockingClient) -> None:
    """Write the report of today, unless another host has done so."""
    today = date.today().isoformat()
    with client.lock("report") as lock:
        if client.kv.get(f"report/{today}") is None:
            with Path(os.environ.get("REPORT", "report.txt")).open("a") as file:
                file.write(f"the report of {today}, written with token {lock.token}\n")
            lock.check()  # raises if another host may have begun in the meantime
            client.kv.put(f"report/{today}", "done", ttl=7 * 86_400)
            print("wrote the report")
        else:
            print("another host has written the report")


if __name__ == "__main__":
    with BlockingClient() as client:
        write_report(client)
