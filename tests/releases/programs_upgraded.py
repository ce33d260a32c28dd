"""Programs whose directories were first written by earlier releases. As in `programs.py`, leave them as they are.

Releases 1.1 and 1.2 import this file too. They refuse what needs cluster version 4, and their logs record that.
"""

import contextlib
from types import SimpleNamespace
from unittest import mock

import pytest

from octopii import ApplyFailed, sql
from tests.releases.meter import Meter
from tests.releases.programs import VERSION
from tests.releases.programs_1_1 import LockingSql

IS_1_1 = VERSION.startswith("1.1.")
IS_1_2 = VERSION.startswith("1.2.")


def refused_by_1_2(error):
    return pytest.raises(error) if IS_1_2 else contextlib.nullcontext()


def with_python_of(program):
    """Let the nodes derive the same name for a program under every version of Python."""
    if IS_1_1 or not hasattr(program, "python"):
        return contextlib.nullcontext()
    return mock.patch("octopii.program.description.sys", version_info=program.python)


class UpgradedClass:
    """1.1 has no name for the program, 1.2 names it, and 1.3 adds its packages to the name."""

    create = Meter
    earlier_releases = ["1.1", "1.2"]
    settings = {"log_keep_entries": 1000} | ({} if IS_1_1 else {"rolling_deploys": True})
    python = SimpleNamespace(major=3, minor=11)
    name_part = "-py3.11" if IS_1_2 else "-py3.11-pkg"

    @staticmethod
    def write(client, address, turn):
        client.call(Meter.record, f"{VERSION}/{turn}")
        client.kv.put(f"{VERSION}/{turn}", "written")
        if not IS_1_1:
            with refused_by_1_2(ApplyFailed):
                client.call(Meter.plan_inspection)

    @staticmethod
    def read(node):
        revisions = {key: item.revision for key, item in node.kv.get_prefix("").items()}
        return {"readings": node.call(Meter.show), "jobs": [job.id for job in node.jobs.list()], **revisions}


class UpgradedSql:
    """A file of 1.1. It gets a constraint with the patterns of RE2 from 1.2, and later one with those of Python."""

    create = sql.SqliteStateMachine
    earlier_releases = ["1.1", "1.2"]

    @staticmethod
    def write(client, address, turn):
        LockingSql.write(client, address, turn)
        if IS_1_1:
            return
        with contextlib.closing(sql.connect(address, autocommit=True)) as db:
            db.execute(r"CREATE TABLE IF NOT EXISTS words (word CHECK (word REGEXP '^\w+$'))")
            with refused_by_1_2(sql.Error):  # it takes the format for a modifier
                db.execute("INSERT INTO words VALUES (strftime('utc', '2026-01-31'))")
            if not IS_1_2:
                db.execute(r"CREATE TABLE IF NOT EXISTS people (name CHECK (django_regexp(name, '__regex', '^\w+$')))")
                db.execute("INSERT INTO people VALUES (?)", [f"zoë{turn}"])

    @staticmethod
    def read(node):
        with contextlib.closing(sql.connect(node.address)) as db:
            rows = {table: [row[0] for row in db.execute(f"SELECT * FROM {table}")] for table in ("words", "people")}
        return LockingSql.read(node) | rows


PROGRAMS = {"upgraded-class": UpgradedClass, "upgraded-sql": UpgradedSql}
