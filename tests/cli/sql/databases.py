"""A shell on a cluster of one node, and an SQLite file with all that a copy could lose."""

import contextlib
import subprocess
from pathlib import Path
from typing import Any

import apsw

from octopii.testing.cluster import LocalCluster
from tests.cli.processes import invoke

TEXTS = ["a\r\nb", "a\rb\\r", "\\\r", "it's", "nul\0l", "\x1b[2J\x9b", "", "é😀", "end;\n.quit\n", "1.0", "\ufeff"]
VALUES = [*TEXTS, b"", b"\xff\0", None, 0.1 + 0.2, -0.0, 5e-324, 1e22, 1.0, float("inf"), -float("inf"), -(2**63)]

PLAIN = """
CREATE TABLE job (id INTEGER PRIMARY KEY AUTOINCREMENT, name TEXT UNIQUE, shown INT,
    twice AS (id * 2), less AS (id - 1) STORED);
CREATE TABLE run (job REFERENCES job, note);
CREATE TABLE "order by" ("a ""b" TEXT PRIMARY KEY, rowid);
CREATE TABLE pair (a, b, PRIMARY KEY (b DESC, a)) WITHOUT ROWID;
CREATE TABLE backwards (id INTEGER PRIMARY KEY DESC);
CREATE TABLE sqlitely (x);
CREATE TABLE lone_data (id INTEGER PRIMARY KEY, block BLOB);
CREATE TABLE 'alike_data'(id INTEGER PRIMARY KEY, block BLOB);
CREATE INDEX alike ON alike_data (block);
CREATE TABLE 'unused_data'(id INTEGER PRIMARY KEY, block BLOB);
CREATE VIEW names AS SELECT name FROM job -- of all jobs
;
INSERT INTO job (name, shown) VALUES ('red fox', 1), ('hidden fox', 0), ('lazy dog', 1), ('gone', 1);
DELETE FROM job WHERE name = 'gone';
INSERT INTO run (rowid, job, note) VALUES (7, 1, 'x'), (-3, 99, 'without a job');
INSERT INTO "order by" (_rowid_, "a ""b", rowid) VALUES (5, 'z', 1), (9, 'y', 2);
INSERT INTO pair VALUES (1, 2), (3, 4);
INSERT INTO backwards (rowid, id) VALUES (4, 1);
INSERT INTO sqlitely VALUES (1);
INSERT INTO alike_data VALUES (1, x'01');
INSERT INTO unused_data VALUES (2, x'02');
CREATE TRIGGER noted AFTER INSERT ON job BEGIN INSERT INTO run VALUES (new.id, 'end;');
    SELECT CASE 1 WHEN 1 THEN 2 END; END;
"""
VIRTUAL = """
CREATE VIRTUAL TABLE "full text" USING fts5 (title, body, extra UNINDEXED, tokenize = 'porter');
INSERT INTO "full text" (rowid, title, body, extra)
    VALUES (4, 'foxes', 'dogs', x'ff'), (8, 'dog', 'a fox, a fox', 1.5);
INSERT INTO "full text" ("full text", rank) VALUES ('rank', 'bm25(10.0, 1.0)');
CREATE VIRTUAL TABLE shown USING fts5 (name, content = job, content_rowid = id);
INSERT INTO shown (rowid, name) SELECT id, name FROM job WHERE shown;
CREATE VIRTUAL TABLE bare USING fts5 (a, b, content = '');
INSERT INTO bare (rowid, a, b) VALUES (3, 'The Quick, brown fox', NULL), (6, 'brown', 'quick fox'), (9, '', '');
CREATE VIRTUAL TABLE parts USING fts5 (a, content = '', tokenize = trigram);
INSERT INTO parts (rowid, a) VALUES (2, 'Quick fox');
CREATE VIRTUAL TABLE terms USING fts5vocab (bare, row);
CREATE VIRTUAL TABLE old USING fts4 (a, languageid="language");
INSERT INTO old (docid, a, language) VALUES (5, 'red fox', 3);
CREATE VIRTUAL TABLE box USING rtree (id, low, high, +label);
INSERT INTO box VALUES (3, 0.1, 0.7, 'small');
"""
SEARCHES = """
SELECT rowid, *, rank FROM "full text" ('fox') ORDER BY rank;
SELECT rowid, name FROM shown ('fox OR dog');
SELECT rowid, rank FROM bare ('"quick brown" OR b:fox');
SELECT rowid FROM parts ('ck f');
SELECT * FROM terms;
SELECT docid, a FROM old WHERE old MATCH 'fox' AND language = 3;
SELECT * FROM box WHERE low < 0.5;
"""


def create(path: Path, script: str, values: list[Any] | None = None) -> Path:
    """Create an SQLite file. `values` go into the table `value`."""
    with contextlib.closing(apsw.Connection(str(path))) as db:
        db.execute(f"PRAGMA synchronous=off; {script}").fetchall()
        if values is not None:
            db.execute("CREATE TABLE value (x)")
            db.executemany("INSERT INTO value VALUES (?)", [(value,) for value in values])
    return path


def describe(path: Path, searches: str = "") -> dict[str, object]:
    """Return the schema, the settings and all rows with their row ids, types and bytes; and what `searches` find."""
    with contextlib.closing(apsw.Connection(str(path))) as db:
        schema = "SELECT name, sql FROM sqlite_schema WHERE name NOT LIKE 'sqlite_stat_'"
        found: dict[str, object] = {
            "schema": {name: sql and sql.strip() for name, sql in db.execute(schema)},
            "settings": (db.pragma("user_version"), db.pragma("application_id"), db.pragma("integrity_check")),
            "searches": db.execute(searches).fetchall(),
        }
        tables = "SELECT name, wr FROM pragma_table_list WHERE type = 'table' AND name NOT GLOB 'sqlite_*'"
        for table, has_no_row_id in db.execute(tables).fetchall():
            names = [
                name.replace('"', '""') for (name,) in db.execute("SELECT name FROM pragma_table_xinfo(?)", (table,))
            ]
            values = [f"""iif(typeof("{name}") = 'text', hex("{name}"), "{name}")""" for name in names]
            query = f'SELECT {",".join(values + ["_rowid_"] * (not has_no_row_id))} FROM "{table}" NOT INDEXED'
            found[table] = repr(db.execute(query).fetchall())  # tells 1 from 1.0, and 0.0 from -0.0
        if db.table_exists("main", "sqlite_sequence"):
            found["counters"] = db.execute("SELECT * FROM sqlite_sequence ORDER BY 1").fetchall()
        if db.table_exists("main", "sqlite_stat1"):
            found["statistics"] = db.execute("SELECT * FROM sqlite_stat1 WHERE tbl = 'job'").fetchall()
    return found


class Shell:
    """Runs `octopii sql` in this process."""

    def __init__(self, cluster: LocalCluster, directory: Path) -> None:
        self.address = cluster.addresses[1]
        self._directory = directory

    def run(self, *arguments: str, data: bytes | None = None) -> "subprocess.CompletedProcess[bytes]":
        """Run the command."""
        return invoke("sql", "--cluster", self.address, *arguments, data=data, cwd=self._directory)

    def output(self, *arguments: str, data: bytes | None = None) -> str:
        """Return what a command prints that succeeds."""
        ran = self.run(*arguments, data=data)
        assert (ran.returncode, ran.stderr) == (0, b"")
        return ran.stdout.decode()

    def describe(self, searches: str = "") -> dict[str, object]:
        """Describe the database of the cluster."""
        (path := self._directory / "described.db").unlink(missing_ok=True)
        self.output(".backup described.db")
        return describe(path, searches)
