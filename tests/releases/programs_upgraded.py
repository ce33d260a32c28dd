"""Programs whose directories earlier releases have begun. These run this file too, from 1.1 on."""

import contextlib

from octopii import sql
from tests.releases.meter import Meter
from tests.releases.programs import VERSION
from tests.releases.programs_1_1 import LockingSql

IS_1_1 = VERSION.startswith("1.1.")
HAS_PATTERNS = not VERSION.startswith(("1.1.", "1.2."))


class UpgradedClass:
    """1.1 has no name for the program, 1.2 names it, and 1.3 adds its packages to the name."""

    create = Meter
    earlier_releases = ["1.1", "1.2"]
    settings = {"log_keep_entries": 1000} | ({} if IS_1_1 else {"rolling_deploys": True})
    python = (3, 11)  # a part of the name

    @staticmethod
    def write(client, address, turn):
        client.call(Meter.record, f"{VERSION}/{turn}")
        client.kv.put(f"{VERSION}/{turn}", "written")

    @staticmethod
    def read(node):
        revisions = {key: item.revision for key, item in node.kv.get_prefix("").items()}
        return {"readings": node.call(Meter.show), **revisions}


class UpgradedSql:
    """A file of 1.1, which gets the statements that need cluster version 4."""

    create = sql.SqliteStateMachine
    earlier_releases = ["1.1"]

    @staticmethod
    def write(client, address, turn):
        LockingSql.write(client, address, turn)
        if HAS_PATTERNS:
            with contextlib.closing(sql.connect(address, transactions="locking")) as db, db:
                columns = r"name CHECK (django_regexp(name, '__iregex', '^Z\w+$')), zone"
                db.execute(f"CREATE TABLE IF NOT EXISTS people ({columns})")
                db.execute("INSERT INTO people VALUES (?, strftime('utc', '2026-01-31'))", [f"zoë{turn}"])

    @staticmethod
    def read(node):
        with contextlib.closing(sql.connect(node.address)) as db:
            return {**LockingSql.read(node), "people": [list(row) for row in db.execute("SELECT * FROM people")]}


PROGRAMS = {"upgraded-class": UpgradedClass, "upgraded-sql": UpgradedSql}
