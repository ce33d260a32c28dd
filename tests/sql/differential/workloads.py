"""Schemas and statements for the comparison of databases, by topic.

The name of a placeholder chooses its values from `VALUES`; a digit at its end only makes it a second placeholder.
"""

import re
from dataclasses import dataclass

from octopii.sql.engine import quick, quick_rules, restrictions
from octopii.sql.flags import FLAGS

VALUE_BYTES = 48 << 10
RESULT_BYTES = 128 << 10
STEPS = 200_000
WIDE_CHECKS = 12
"""These stand in for `MAX_VALUE_BYTES`, `MAX_RESULT_BYTES`, `MAX_STEPS` and `MAX_WIDE_CHECKS`, which are far away."""

_SIZES = [limit + more for limit in (quick.MAX_QUICK_VALUE_BYTES, VALUE_BYTES) for more in (-4000, -1, 0, 1, 4000)]
_NUMBERS = [0, 1, -1, 2, 7, *_SIZES, *(-size for size in _SIZES)]
_WORDS = ["ant", "bee", "ant bee", "Cat dog ant", "émeu"]
_TEXTS = [*_WORDS * 6, "", *("x" * size for size in _SIZES)]

VALUES = {
    "id": [1, 2, 3, 4],
    "word": _WORDS,
    "text": _TEXTS,
    "number": _NUMBERS,
    "any": [*_NUMBERS, *_TEXTS[-16:], None, 2.5, 1e308, -(2**63), 2**63 - 1, b"ab", "[1]", "2024-02-29", "+1 day"],
    "rows": [1, 50, 700, 2500, 4000, 9000, 20_000],  # on both sides of each limit on steps
    "row_id": [restrictions.MAX_ROW_ID - 1, restrictions.MAX_ROW_ID, 1],
}


class Special(str):
    """A statement that need not match plain SQLite: Octopii may refuse or limit it, or supplies its values."""


@dataclass(frozen=True)
class Topic:
    """Each of the `actions` is a statement, or a tuple of statements that run in a row."""

    schema: list[str]
    actions: list[str | tuple[str, ...]]
    flag_rate: float = 0.01
    """The chance that a flag of the connection changes before a statement."""
    autocommit_rate: float = 0.2


def draw_parameters(rng, sql):
    """Return values for the placeholders of a statement."""
    names = dict.fromkeys(re.findall(r":(\w+)", sql))
    return [rng.choice(VALUES[name.rstrip("23")]) for name in names]


COMMON = [
    "SAVEPOINT one",
    "ROLLBACK TO one",
    "RELEASE one",
    Special("SELECT changes(), total_changes(), last_insert_rowid(), :id"),
]
"""These belong to every topic."""

_FOREIGN_KEYS = Topic(
    [
        "CREATE TABLE author (id INTEGER PRIMARY KEY, name)",
        "CREATE TABLE book (author REFERENCES author)",
        "CREATE TABLE prize (author REFERENCES author ON DELETE RESTRICT ON UPDATE CASCADE)",
        "CREATE TABLE loan (author REFERENCES author ON DELETE SET NULL DEFERRABLE INITIALLY DEFERRED)",
        "CREATE TABLE mismatched (a REFERENCES absent)",
        "INSERT INTO author (id) VALUES (1), (2)",
    ],
    [
        *(f"INSERT INTO {table} VALUES (:id)" for table in ("book", "prize", "loan", "mismatched")),
        ("PRAGMA defer_foreign_keys = ON", "INSERT INTO book VALUES (:id)"),
        ("PRAGMA main.'DEFER_foreign_keys'(1)", "DELETE FROM author WHERE id = :id"),
        ("EXPLAIN QUERY PLAN PRAGMA defer_foreign_keys = ON", "INSERT INTO book VALUES (:id)"),
        "PRAGMA defer_foreign_keys = OFF",
        "INSERT INTO author (id) VALUES (:id)",
        "UPDATE author SET id = :id WHERE id = :id2",
        "DELETE FROM author WHERE id = :id",
        "DELETE FROM book",
        "DELETE FROM author",
        "PRAGMA foreign_key_check(book)",
    ],
)

_CONSTRAINTS = Topic(
    [
        "CREATE TABLE item (id INTEGER PRIMARY KEY, name TEXT UNIQUE NOT NULL, n INTEGER CHECK (n != 3)) STRICT",
        "CREATE TABLE pair (a, b, c AS (a || b), PRIMARY KEY (a, b)) WITHOUT ROWID",
        "CREATE TABLE audit (id INTEGER PRIMARY KEY AUTOINCREMENT, what)",
        "CREATE VIEW names AS SELECT name FROM item",
        "CREATE TRIGGER named INSTEAD OF INSERT ON names BEGIN INSERT INTO item (name) VALUES (new.name); END",
        "CREATE TRIGGER gone AFTER DELETE ON item BEGIN INSERT INTO audit (what) VALUES (old.id); END",
        "CREATE TRIGGER kept AFTER UPDATE ON item WHEN new.n = 4 BEGIN DELETE FROM pair; SELECT RAISE(FAIL, 'no'); END",
    ],
    [
        *(
            f"INSERT OR {action} INTO item VALUES (:id, :word, 1), (NULL, :word2, :id2)"
            for action in ("ABORT", "FAIL", "IGNORE", "REPLACE", "ROLLBACK")
        ),
        "INSERT INTO item VALUES (:id, :any, :any2) ON CONFLICT DO UPDATE SET n = n + 1 RETURNING *",
        "INSERT INTO names VALUES (:word)",
        "INSERT INTO pair VALUES (:id, :text)",
        "UPDATE item SET n = :id WHERE id >= :id2",
        "DELETE FROM item WHERE id = :id",
        "DELETE FROM item",
        "DELETE FROM pair RETURNING :id",
        "WITH unused AS (SELECT :id) DELETE FROM audit",
        "SELECT * FROM item WHERE name LIKE :word",
        ("SELECT n FROM item WHERE id = :id; -- a comment", "-- only a comment"),
        "SELECT name, 'ANT' LIKE :word FROM names",
    ],
)

_NOTES = [
    "CREATE TABLE note (id INTEGER PRIMARY KEY, body)",
    "INSERT INTO note VALUES (1, 'short'), (2, printf('%.16380c', 'a')), (3, printf('%.20000c', '1')), (4, 2.5)",
]
_COUNT = "WITH n(i) AS (VALUES (1) UNION ALL SELECT i + 1 FROM n LIMIT :rows)"

_LIMITS = Topic(
    [
        *_NOTES,
        f"CREATE TABLE long_check (a CHECK (a != 3 /* {'x' * 17_000} */ AND 1))",
        f"ALTER TABLE note ADD long_default DEFAULT '{'x' * 17_000}'",
        "CREATE TABLE output (body)",
        "INSERT INTO output VALUES ('begin')",
        "CREATE TABLE last_id (id INTEGER PRIMARY KEY)",
        f"CREATE TABLE number AS {_COUNT.replace(':rows', '3000')} SELECT i FROM n",
    ],
    [
        "UPDATE output SET body = substr(body || :word, -20000)",
        "SELECT substr(body, :number) FROM output",
        "UPDATE note SET body = body || :text WHERE id = :id",
        "UPDATE note SET body = :any WHERE id = :id",
        "SELECT long_default FROM note WHERE id = :id",
        "INSERT INTO long_check VALUES (:id)",
        "SELECT sum(i) FROM number WHERE rowid < :rows",
        "UPDATE number SET i = i + 1 WHERE rowid < :rows / 10",
        Special("SELECT body, body, body, body FROM note WHERE id <= :id"),
        Special(f"{_COUNT} SELECT count(*) FROM n"),
        Special("REPLACE INTO last_id VALUES (:row_id)"),
        Special("SELECT random(), randomblob(:number), datetime('now'), sin(:any), :word REGEXP :text"),
        Special("SELECT CAST(x'ff' AS TEXT) WHERE :id = 1"),
    ],
)


def calls(name):
    """Return calls of a function on a row of `note`, also with the wrong number of arguments."""
    if name.startswith("current_"):
        return [f"length({name})"]
    return [f"{name}({each})" for each in ("body", ":any", "body, :number", ":any, :any2", "body, :number, :any")]


SHORT_FUNCTIONS = sorted(quick_rules._SHORT_FUNCTIONS | {"substr"})

_FUNCTIONS = Topic(
    [*_NOTES, "CREATE TABLE value (id INTEGER PRIMARY KEY, a)"],
    [
        f"{target}SELECT :id, {call} FROM note WHERE id = :id"
        for name in SHORT_FUNCTIONS
        for call in calls(name)
        for target in ("", "REPLACE INTO value ")
    ],
)

_SCHEMA_CHANGES = Topic(
    ["CREATE TABLE thing (a, b)", "CREATE VIEW of_extra AS SELECT * FROM extra"],
    [
        "CREATE TABLE extra (a UNIQUE)",
        "CREATE VIRTUAL TABLE extra USING fts5(a)",
        "CREATE TABLE unsorted (a COLLATE absent)",
        "DROP TABLE extra",
        "ALTER TABLE thing ADD c DEFAULT 5",
        "ALTER TABLE thing DROP c",
        "ALTER TABLE thing RENAME b TO d",
        "CREATE INDEX thing_a ON thing (a DESC)",
        "DROP INDEX thing_a",
        "ANALYZE",
        "REINDEX",
        "INSERT INTO thing (a) VALUES (:id), (:id2)",
        "INSERT INTO extra VALUES (:word)",
        "SELECT * FROM thing WHERE a > :id",
        "SELECT *, :id FROM of_extra",
        Special("SELECT *, :id FROM sqlite_schema"),
        Special("EXPLAIN QUERY PLAN SELECT * FROM thing WHERE a > :id"),
    ],
)

_READ_FLAGS = "SELECT *, :id FROM pragma_recursive_triggers, pragma_legacy_alter_table"

_TRIGGERS = Topic(
    [
        "CREATE TABLE chain (id INTEGER PRIMARY KEY, n)",
        "CREATE TABLE removed (id)",
        "CREATE TABLE faulty (id INTEGER PRIMARY KEY)",
        "CREATE TRIGGER grow AFTER UPDATE ON chain WHEN new.n % 5 BEGIN "
        "UPDATE chain SET n = n + 1 WHERE id = new.id; END",
        "CREATE TRIGGER note_it AFTER DELETE ON chain BEGIN INSERT INTO removed VALUES (old.id); END",
        "CREATE TRIGGER endless AFTER INSERT ON removed WHEN new.id = 4 BEGIN INSERT INTO removed VALUES (4); END",
        "CREATE TRIGGER invalid AFTER DELETE ON faulty BEGIN DELETE FROM absent; END",
    ],
    [
        "REPLACE INTO chain VALUES (:id, :id2)",
        "UPDATE chain SET n = :id WHERE id = :id2",
        "UPDATE OR REPLACE chain SET id = :id WHERE id = :id2",
        "REPLACE INTO faulty VALUES (:id)",
        "DELETE FROM chain WHERE id = :id",
        _READ_FLAGS,
        (*(Special(f"PRAGMA {name} = ''") for name in FLAGS), _READ_FLAGS),
    ],
    flag_rate=0.2,
)

_RENAMES = Topic(
    [
        "CREATE TABLE pet (id INTEGER PRIMARY KEY, name)",
        "CREATE TABLE toy (pet REFERENCES pet, CHECK (toy.pet != 3))",
        "CREATE TABLE bowl (size)",
        "CREATE INDEX large_bowl ON bowl (size) WHERE bowl.size > 2",
        "CREATE VIRTUAL TABLE tag USING fts5(a)",
        "CREATE VIEW pets AS SELECT * FROM pet",
        "CREATE TRIGGER fed AFTER INSERT ON pet BEGIN INSERT INTO bowl VALUES (new.id); END",
    ],
    [
        *(
            (f"ALTER TABLE {old} RENAME TO {new}", f"SELECT *, :id FROM {new}")
            for name in ("pet", "toy", "bowl", "tag")
            for old, new in ((name, f"{name}2"), (f"{name}2", name))
        ),
        ("CREATE TABLE copy (id INTEGER PRIMARY KEY, name)", "DROP TABLE pet", "ALTER TABLE copy RENAME TO pet"),
        ("INSERT INTO pet (name) VALUES (:word)", "INSERT INTO toy VALUES (:id)", "SELECT *, :id FROM pets"),
    ],
    flag_rate=0.2,
)


def _pragmas():
    for name in sorted(restrictions._SCHEMA_PRAGMAS):
        kind = Special if name in ("function_list", "table_list") else str
        yield kind(f"PRAGMA {name}"), kind(f"SELECT *, :id FROM pragma_{name}")
        yield tuple(kind(f"PRAGMA {name}({each})") for each in ("shelf", "shelf_a", "shelves", "label", "broken"))
    for name in sorted(restrictions._REPLICATED_PRAGMAS):
        yield f"PRAGMA {name} = 1", f"PRAGMA {name}", f"SELECT *, :id FROM pragma_{name}"
        yield f"SELECT *, :id FROM pragma_{name}", f"PRAGMA {name} = 0"
    for name in sorted(
        {
            *restrictions._READABLE_PRAGMAS,
            *restrictions._FILE_PRAGMAS,
            *restrictions._BUILD_PRAGMAS,
            *FLAGS,
            "data_version",
        }
    ):
        yield tuple(map(Special, (f"PRAGMA {name}", f"PRAGMA temp.{name}", f"SELECT *, :id FROM pragma_{name}")))


_PRAGMAS = Topic(
    [
        "CREATE TABLE shelf (id INTEGER PRIMARY KEY, a REFERENCES shelf)",
        "CREATE INDEX shelf_a ON shelf (a)",
        "CREATE VIEW shelves AS SELECT * FROM shelf",
        "CREATE VIEW broken AS SELECT * FROM absent",
        "CREATE VIRTUAL TABLE label USING fts5(a)",
        "CREATE VIRTUAL TABLE old_label USING fts4(a)",
    ],
    [
        *_pragmas(),
        ("INSERT INTO shelf (a) VALUES (:number)", "SELECT *, :id FROM shelves"),
        ("INSERT INTO label VALUES (:word)", "INSERT INTO old_label VALUES (:word)"),
        ("SELECT *, :id FROM temp.sqlite_schema", "SELECT 'a' = :word COLLATE absent"),
        Special("PRAGMA page_size = 512"),
    ],
)


def _full_text(name, module, commands, *reads, schema=()):
    insert = f"INSERT INTO {name} (body) VALUES (:word)"
    return Topic(
        [f"CREATE VIRTUAL TABLE {name} USING {module}", *schema],
        [
            insert,
            # Each savepoint writes a segment of the index, and many large segments cause a merge.
            (f"INSERT INTO {name} (body) VALUES (:word || printf('%.5000c', 'z'))", "SAVEPOINT segment") * 9,
            f"INSERT INTO {name} (rowid, body) VALUES (:id, :word), (:id2, :word)",
            f"REPLACE INTO {name} (rowid, body) VALUES (:id, :text)",
            f"UPDATE {name} SET body = :word WHERE rowid = :id",
            f"DELETE FROM {name} WHERE rowid >= :id",
            f"DELETE FROM {name}",
            (f"DELETE FROM {name}", insert, f"DELETE FROM {name} WHERE :id"),
            f"SELECT rowid FROM {name} WHERE {name} MATCH :word",
            f"PRAGMA integrity_check({name})",
            *(f"INSERT INTO {name} ({name}) VALUES ('{each}')" for each in ("optimize", "rebuild", "integrity-check")),
            *(f"INSERT INTO {name} ({name}{each})" for each in commands),
            *reads,
        ],
    )


def _fts4(name, module, *schema):
    return _full_text(
        name,
        f"{module}(body)",
        [f") VALUES ('{each}'" for each in ("automerge=2", "automerge=0", "merge=10,2")],
        f"SELECT offsets({name}), matchinfo({name}) FROM {name} WHERE body MATCH :word",
        f"SELECT documents, :id FROM {name}_terms",
        f"SELECT * FROM {name}_tokens WHERE input = :word",
        schema=[
            f"CREATE VIRTUAL TABLE {name}_terms USING fts4aux({name})",
            f"CREATE VIRTUAL TABLE {name}_tokens USING fts3tokenize(porter)",
            *schema,
        ],
    )


def _fts5(name, options="", *schema):
    settings = {
        "automerge": ":id", "crisismerge": ":id", "usermerge": ":id", "merge": ":id", "pgsz": "500 * :id",
        "secure-delete": ":id % 2", "deletemerge": ":id", "rank": "'bm25(' || :id || ')'",
    }  # fmt: skip
    return _full_text(
        name,
        f"fts5(body{options})",
        [f", rank) VALUES ('{key}', {value}" for key, value in settings.items()],
        Special(f"SELECT rowid, rank, bm25({name}) FROM {name}(:word) ORDER BY rank"),
        f"SELECT doc, :id FROM {name}_terms",
        schema=[f"CREATE VIRTUAL TABLE {name}_terms USING fts5vocab({name}, row)", *schema],
    )


def _spatial(name, module, columns, values, condition):
    return Topic(
        [f"CREATE VIRTUAL TABLE {name} USING {module}"],
        [
            f"INSERT INTO {name} ({columns}) VALUES (:id, {values})",
            f"REPLACE INTO {name} ({columns}) VALUES (:id, {values})",
            f"INSERT INTO {name} ({columns}) SELECT NULL, {values} FROM json_each('{list(range(60))}')",
            f"UPDATE {name} SET label = :text WHERE rowid = :id",
            f"DELETE FROM {name} WHERE rowid % 4 + 1 = :id",
            f"DELETE FROM {name}",
            f"SELECT * FROM {name} WHERE {condition}",
            f"PRAGMA integrity_check({name})",
            "ANALYZE",
        ],
    )


_BUILT_IN_TABLES = Topic(
    ["CREATE TABLE atom (a UNIQUE)"],
    [
        "INSERT INTO atom SELECT value FROM json_each(json_array(:id, :text))",
        "SELECT * FROM json_tree(:any)",
        "DELETE FROM atom",
        Special("SELECT name, :id FROM dbstat"),
        Special("CREATE VIRTUAL TABLE pages USING dbstat"),
    ],
)

_MISTAKES = Topic(
    [
        "CREATE TABLE taxi (id INTEGER PRIMARY KEY, x)",
        "CREATE TABLE trip (n)",
        "CREATE TABLE fare (n)",
        f"CREATE TABLE street AS {_COUNT.replace(':rows', '200')} SELECT i FROM n",
        "CREATE VIEW crossing AS SELECT a.i FROM street a, street b",
        "CREATE VIRTUAL TABLE area USING rtree(id, low, high)",
        "CREATE VIRTUAL TABLE sign USING fts5(a)",
        "CREATE TRIGGER moved AFTER UPDATE ON taxi BEGIN UPDATE area SET high = new.x + 9 WHERE id = new.id; END",
        "CREATE TRIGGER billed AFTER INSERT ON trip BEGIN "
        "INSERT INTO fare SELECT sum(i) FROM (SELECT i FROM crossing LIMIT new.n); END",
        "INSERT INTO taxi VALUES (1, 1), (2, 2)",
        "INSERT INTO area SELECT id, x, x FROM taxi",
    ],
    [
        "UPDATE taxi SET x = :id WHERE id = (SELECT id FROM area WHERE low > 0 LIMIT 1)",
        "UPDATE area SET high = 20 + :id WHERE id = (SELECT id FROM area WHERE low > 0 LIMIT 1)",
        Special("REPLACE INTO trip VALUES (:rows + :rows2)"),
        Special("REPLACE INTO fare SELECT length(json_group_array(i)) FROM (SELECT i FROM crossing LIMIT :rows)"),
        Special(f"{_COUNT} INSERT INTO fare SELECT max(i) FROM n"),
        Special("REPLACE INTO sign (rowid, a) SELECT i, :word FROM crossing LIMIT :rows / 8"),
        Special("REPLACE INTO area SELECT i + 9, i, i FROM crossing LIMIT :rows / 8"),
        "UPDATE sign SET a = :word WHERE rowid = (SELECT rowid FROM sign(:word2) LIMIT 1)",
    ],
    autocommit_rate=0.8,
)

TOPICS = {
    "foreign keys": _FOREIGN_KEYS,
    "constraints": _CONSTRAINTS,
    "limits": _LIMITS,
    "functions": _FUNCTIONS,
    "schema changes": _SCHEMA_CHANGES,
    "triggers": _TRIGGERS,
    "renames": _RENAMES,
    "pragmas": _PRAGMAS,
    "built-in tables": _BUILT_IN_TABLES,
    "fts3": _fts4("three", "fts3"),
    "fts4": _fts4("four", "fts4"),
    "merging fts4": _fts4("merged", "fts4", "INSERT INTO merged (merged) VALUES ('automerge=2')"),
    "trigram fts5": _fts5("trigram", ", tokenize=trigram, detail=none, columnsize=0"),
    "fts5": _fts5("five"),
    "contentless fts5": _fts5("bare", ", content='', contentless_delete=1"),
    "external fts5": _fts5("outer_text", ", content=page", "CREATE TABLE page AS SELECT 'ant' AS body"),
    "rtree": _spatial("span", "rtree(id, low, high, +label)", "id, low, high", ":id2, :id3", "low < :id"),
    "rtree_i32": _spatial("whole", "rtree_i32(id, low, high, +label)", "id, low, high", ":id2, :id3", "low < :id"),
    "geopoly": _spatial(
        "shape",
        "geopoly(label)",
        "rowid, _shape",
        "geopoly_regular(:id2, 0, 1, :id3 + 1)",
        "geopoly_overlap(_shape, geopoly_regular(:id, 0, 1, 4))",
    ),
    "mistakes": _MISTAKES,
}
