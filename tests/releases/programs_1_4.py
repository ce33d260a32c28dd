"""Programs for what cluster version 5 stores. As in `programs.py`, leave them as they are."""

import contextlib
import importlib
import sys
import tempfile
from pathlib import Path
from types import SimpleNamespace
from unittest import mock

import pytest

from octopii import CommandError, StateMachine, TypedStateMachine, command, query, sql
from octopii.machines import CompositeStateMachine
from tests.releases.programs_1_2 import label, read_jobs

PIECE_BYTES = 4096
"""The last record of a pre-copy is larger, so it takes several entries."""


class Faulty(StateMachine):
    """A part without state, whose `compact` and `digest` always raise."""

    def apply(self, command):
        return b""

    def snapshot(self):
        return b""

    def restore(self, data):
        pass

    def compact(self):
        raise ValueError("cannot compact")

    def digest(self):
        raise ValueError("has no digest")


class Inbox(TypedStateMachine, transactional=True):
    """A compaction turns its letters into jobs."""

    letters: list[str]

    @command
    def receive(self, letter: str) -> None:
        self.letters.append(letter)

    def compact(self) -> None:
        while self.letters:
            label.enqueue(self.letters.pop())


class Office(CompositeStateMachine):
    def __init__(self) -> None:
        super().__init__({"faulty": Faulty, "inbox": Inbox, "names": sql.SqliteStateMachine})


class PartsAndPatterns:
    """A part that raises beside one that compacts, SQL that version 4 refuses, and the strictest checks of results."""

    create = Office
    settings = {"result_checks": "verdicts"}

    @staticmethod
    def write(client, address, turn):
        client.call(Inbox.receive, f"letter {turn}")
        client.compact()
        assert len(client.jobs.list()) == turn
        with contextlib.closing(sql.connect(address, autocommit=True)) as db:
            db.execute("CREATE TABLE IF NOT EXISTS names (name CHECK (django_regexp(name, '__regex', '^[[:alpha:]]')))")
            db.executemany("INSERT INTO names VALUES (?)", [[f"Ada {turn}"], [f"ada {turn}"]])
            db.execute("PRAGMA case_sensitive_like=ON")
            assert db.execute("DELETE FROM names WHERE name LIKE 'a%'").rowcount == 1

    @staticmethod
    def read(node):
        with contextlib.closing(sql.connect(node.address)) as db:
            return {"names": [name for (name,) in db.execute("SELECT * FROM names")], **read_jobs(node)}


TARIFF = """
import sample_rates

from octopii import TypedStateMachine, command, query


class Tariff(TypedStateMachine, transactional=False):
    charges: list[int]

    @command
    def charge(self, units: int) -> int:
        self.charges.append(units * sample_rates.RATE)
        return self.charges[-1]

    @query
    def show(self) -> list[int]:
        return list(self.charges)
"""


@contextlib.contextmanager
def installed_rates(version):
    """Install a package whose rate is its version, and yield the class `sample_tariff.Tariff`, which imports it."""
    info = f"site-packages/sample_rates-{version}.dist-info"
    files = {
        "sample_tariff.py": TARIFF,
        "site-packages/sample_rates.py": f"RATE = {version}\n",
        f"{info}/METADATA": f"Metadata-Version: 2.1\nName: sample-rates\nVersion: {version}\n",
        f"{info}/RECORD": "sample_rates.py,,\n",
    }
    with tempfile.TemporaryDirectory() as root:
        Path(root, info).mkdir(parents=True)
        for name, text in files.items():
            Path(root, name).write_text(text)
        with mock.patch.object(sys, "path", [root, f"{root}/site-packages", *sys.path]):
            module = importlib.import_module("sample_tariff")
            try:
                yield module.Tariff
            finally:
                del sys.modules["sample_tariff"], sys.modules["sample_rates"]


class Packages:
    """A deploy that changes only the version of `installed_rates`."""

    settings = {"rolling_deploys": True, "log_keep_entries": 1000}
    python = SimpleNamespace(major=3, minor=11)
    name_part = "-py3.11-pkg"
    has_archive = True


class AcceptedReplay:
    """The same change without a deploy, and with new addresses. The operator has given up the earlier receipts."""

    settings = {"log_keep_entries": 1000}
    has_archive = True


class Halted:
    """The same change on nodes 2 and 3 only, under one name. They have halted, because they differ from a receipt."""

    settings = {"rolling_deploys": True, "program": "tariff"}


def define_till(program):
    """Return a class whose results and state show which program has run each command."""

    class Till(TypedStateMachine, transactional=True):
        sales: list[str]
        padding: bytes = bytes(2 * PIECE_BYTES)

        def digest(self) -> bytes:
            return ",".join(self.sales).encode()

        @command
        def sell(self, number: int) -> str:
            label.enqueue(f"{program} {number}")
            if number < 0:
                raise CommandError("not a sale")
            self.sales.append(f"{program} {number}")
            return self.sales[-1]

        @query
        def show(self) -> list[str]:
            return list(self.sales)

    return Till


TILLS = {program: define_till(program) for program in ("first", "second")}
Till = TILLS["first"]


class Precopy:
    """A class beside a database, keys and jobs. Node 1 runs the program "first", and the others run "second"."""

    settings = {
        "rolling_deploys": True,
        "log_keep_entries": 1000,
        "idempotency_ttl": 86_400,
        "snapshot_chunk_bytes": PIECE_BYTES,
    }

    @staticmethod
    def create(program):
        return CompositeStateMachine({"till": TILLS[program], "books": sql.SqliteStateMachine})

    @staticmethod
    def sell_once(node, turn):
        return node.call(Till.sell.options(idempotency_key=f"sale {turn}"), turn)

    @classmethod
    def write(cls, node, turn):
        sale = cls.sell_once(node, turn)
        with pytest.raises(CommandError):
            node.call(Till.sell, -turn)
        node.kv.put(f"sale {turn}", sale)
        node.compact()
        with contextlib.closing(sql.connect(node.address, transactions="locking")) as db, db:
            if turn == 1:
                db.execute("CREATE TABLE books (sale, ticket, copies)")
            db.execute("INSERT INTO books VALUES (?, random(), 0)", [sale])
            db.execute("UPDATE books SET copies = copies + 1")
            db.enqueue(label, f"booked {turn}")

    @staticmethod
    def read(node):
        with contextlib.closing(sql.connect(node.address)) as db:
            rows = [list(row) for row in db.execute("SELECT * FROM books")]
        keys = {key: repr((item.value, item.revision)) for key, item in node.kv.get_prefix("sale").items()}
        return {"sales": node.call(Till.show), "rows": rows, **keys, **read_jobs(node)}


PROGRAMS = {"parts-and-patterns": PartsAndPatterns}
"""`write_deploys.py` writes the other samples."""
