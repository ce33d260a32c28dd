"""Uses a library that takes a connection of `sqlite3`, as the manual shows: `python -m application_libraries NAME`.

As in application_scenarios.py, a step passes only if it has the same result on a file.
"""

import asyncio
import os
import sqlite3
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path

from application_migrations import record, record_tables
from application_scenarios import error_name

from octopii import sql

DATABASE = os.environ["SUITE_DATABASE"]
connect = (
    partial(sql.connect, transactions="sqlite3") if "octopii" in os.environ["SUITE_ENGINE"] else sqlite3.Connection
)

PETS = """
    CREATE TABLE owner (id INTEGER PRIMARY KEY, name TEXT);
    CREATE TABLE pet (id INTEGER PRIMARY KEY, name TEXT NOT NULL, owner_id INTEGER REFERENCES owner ON DELETE CASCADE);
    CREATE VIEW pet_names AS SELECT name FROM pet;
    INSERT INTO owner VALUES (1, 'Ann');
    INSERT INTO pet VALUES (1, 'Rex', 1), (2, 'Tom', 1);
"""
MIGRATIONS = [
    "add_column('pet', 'age', IntegerField(default=1))",
    "add_column('pet', 'note', TextField(null=True))",
    "add_index('pet', ['name', 'age'], True)",
    "drop_not_null('pet', 'name')",
    "add_not_null('owner', 'name')",
    "alter_column_type('pet', 'age', FloatField())",
    "rename_column('pet', 'note', 'remark')",
    "drop_column('pet', 'remark', legacy=True)",
    "drop_index('pet', 'pet_name_age')",
    "rename_table('owner', 'person')",
]


def open_with_peewee():
    import peewee

    return peewee.SqliteDatabase(DATABASE, factory=connect, pragmas={"foreign_keys": 1, "journal_mode": "wal"})


def migrate_peewee():
    """Several of these rebuild a table that a view or a foreign key refers to."""
    from playhouse.migrations import Runner

    db = open_with_peewee()
    for atomic in (False, True):
        db.connection().executescript("DROP VIEW IF EXISTS pet_names; DROP TABLE IF EXISTS pet")
        db.connection().executescript(f"DROP TABLE IF EXISTS person; {PETS}")
        for number, operation in enumerate(MIGRATIONS, 100 * atomic):
            Path(f"{number:04}_change.py").write_text(
                f"from peewee import *\natomic = {atomic}\ndef up(migrator, db): migrator.migrate(migrator.{operation})"
            )
            applied = Runner(db, ".").up()
            queries = ["SELECT sql FROM sqlite_master ORDER BY name", "SELECT * FROM pet JOIN pet_names USING (name)"]
            yield f"migration {applied}", [db.execute_sql(each).fetchall() for each in queries]


def use_peewee():
    import peewee
    from playhouse.reflection import generate_models
    from playhouse.sqlite_ext import FTS5Model, SearchField

    class Account(peewee.Model):
        name = peewee.TextField(unique=True)
        money = peewee.IntegerField(default=0)

    class Note(FTS5Model):
        text = SearchField()

    def deposit(_number):
        with db.connection_context(), db.atomic("IMMEDIATE"):
            account = Account.get(name="ann")
            account.money += 1
            account.save()

    db = open_with_peewee()
    db.bind([Account, Note])
    db.create_tables([Account, Note])
    yield "step create", [Account.create(name=name).id for name in ("ann", "bob")]
    with db.atomic():
        Account.create(name="cy")
        yield "step fail in a savepoint", error_name(db.atomic()(lambda: Account.create(name="ann")))
    with ThreadPoolExecutor(4) as pool:
        list(pool.map(deposit, range(20)))
    yield "step update from four threads", list(Account.select().tuples())
    upsert = Account.insert(name="bob").on_conflict(conflict_target=[Account.name], update={Account.money: 7})
    yield "step upsert", list(upsert.returning(Account.money).tuples().execute())
    Note.insert_many([("red fox",), ("red red hen",), ("dog",)], [Note.text]).execute()
    yield "step search", [each.text for each in Note.search("red")]
    yield "step reflect", generate_models(db, table_names=["account"])["account"].select().count()


def use_sqlite_utils():
    from sqlite_utils import Database

    db = Database(connect(DATABASE))
    db.executescript(PETS)
    pets = db.table("pet")
    yield "step insert", pets.insert_all(({"name": f"no {n}", "kind": "cat"} for n in range(300)), alter=True).count
    yield "step upsert", pets.upsert({"id": 1, "name": "Max"}, pk="id").get(1)
    yield "step transform", pets.transform(types={"owner_id": str}).schema
    yield "step extract", pets.extract("kind").get(3)
    pets.enable_fts(["name"], create_triggers=True)
    pets.insert({"id": 1, "name": "Bello"}, replace=True)  # only a recursive trigger removes the old name
    yield "step search", [[row["id"] for row in pets.search(name)] for name in ("Max", "Bello")]
    pets.enable_counts()
    pets.delete_where("id > 100")
    db.vacuum()
    yield "step clean up", db.cached_counts(["pet"])


async def use_aiosqlite():
    import aiosqlite

    async with aiosqlite.connect(DATABASE, factory=connect) as db:
        await db.executescript(PETS)
        db.row_factory = aiosqlite.Row
        await asyncio.gather(*(db.execute("INSERT INTO owner (name) VALUES (?)", [name]) for name in "abc"))
        await db.commit()
        await db.execute("DELETE FROM owner")
        await db.rollback()
        async with db.execute("SELECT * FROM owner") as cursor:
            return [("step read", [dict(row) async for row in cursor]), ("step count", db.total_changes)]


if __name__ == "__main__":
    warnings.simplefilter("error", RuntimeWarning)
    scenarios = {
        "peewee-migrations": migrate_peewee,
        "peewee": use_peewee,
        "sqlite-utils": use_sqlite_utils,
        "aiosqlite": lambda: asyncio.run(use_aiosqlite()),
    }
    for name, result in scenarios[sys.argv[1]]():
        record(f"{name}: {result}")
    record_tables()
