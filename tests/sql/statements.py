"""Statements that could differ between hosts: they use dates, random numbers, floats, and rows without an order."""

SCHEMA = [
    "CREATE TABLE person (id INTEGER PRIMARY KEY, name TEXT UNIQUE COLLATE NOCASE, born TEXT, score REAL DEFAULT 0.0)",
    "CREATE TABLE item (id INTEGER PRIMARY KEY AUTOINCREMENT, person_id INTEGER REFERENCES person(id) ON DELETE CASCADE"
    ", name TEXT NOT NULL, price NUMERIC CHECK (price >= 0), made TEXT DEFAULT CURRENT_TIMESTAMP,"
    " tag BLOB DEFAULT (randomblob(8)), luck INTEGER DEFAULT (random()))",
    "CREATE TABLE pair (a TEXT, b TEXT, n INTEGER, PRIMARY KEY (a, b)) WITHOUT ROWID",
    "CREATE TABLE history (id INTEGER PRIMARY KEY, at TEXT, what TEXT, dice INTEGER)",
    "CREATE TABLE box (w REAL, h REAL, area REAL GENERATED ALWAYS AS (w * h) STORED, label TEXT AS (w || 'x' || h))",
    "CREATE TABLE strict_numbers (i INTEGER, r REAL, t TEXT, b BLOB, a ANY) STRICT",
    "CREATE TRIGGER item_added AFTER INSERT ON item BEGIN"
    " INSERT INTO history (at, what, dice) VALUES (datetime('now'), 'add ' || new.name, abs(random() % 6)); END",
    "CREATE TRIGGER item_gone AFTER DELETE ON item BEGIN"
    " INSERT INTO history (at, what, dice) VALUES (strftime('%Y-%m-%d %H:%M:%f', 'now'), 'drop ' || old.name,"
    " last_insert_rowid()); END",
    "CREATE INDEX item_price ON item (price DESC, name)",
    "CREATE INDEX item_month ON item (substr(made, 1, 7)) WHERE price > 10",
    "CREATE VIEW rich AS SELECT name, sum(price) AS total FROM item GROUP BY name HAVING sum(price) > 20",
    "CREATE VIRTUAL TABLE text_search USING fts5(body, tokenize = 'porter')",
    "CREATE VIRTUAL TABLE places USING rtree(id, x0, x1, y0, y1)",
]

PEOPLE = [
    f"INSERT INTO person (name, born, score) VALUES ('{name}', date('now', '-{age} years'), {age} / 7.0)"
    for name, age in (("Ann", 31), ("bob", 45), ("Çelik", 28), ("dora", 62), ("Émile", 19), ("ζήτα", 50), ("李", 33))
]

ITEMS = [
    f"INSERT INTO item (person_id, name, price) VALUES ({1 + number % 7}, 'item {number * 37 % 41}', {number * 1.1})"
    for number in range(40)
]

DATES = [
    f"INSERT INTO history (at, what) SELECT {call}, '{number}'"
    for number, call in enumerate((
        "CURRENT_TIMESTAMP", "CURRENT_DATE", "CURRENT_TIME", "date('now')", "time('now')", "datetime()",
        "julianday('now')", "unixepoch('now', 'subsec')", "strftime('%s %j %W %f', 'now')", "date('now', 'weekday 0')",
        "datetime('now', 'start of month', '+1 month', '-1 day')", "timediff('now', '2001-01-01')",
        "datetime(1092941466, 'unixepoch')", "strftime('%G-%V', '2024-12-30')", "datetime(julianday('now') - 0.5)",
    ))
]  # fmt: skip

RANDOM = [
    "INSERT INTO history (dice) SELECT random()",
    "INSERT INTO history (what) SELECT hex(randomblob(16))",
    "INSERT INTO history (what) SELECT name FROM person ORDER BY random() LIMIT 3",
    "UPDATE history SET dice = random() WHERE id % 3 = 0",
    "UPDATE person SET score = score + (random() % 1000) / 1000.0",
    "DELETE FROM history WHERE random() > 5000000000000000000",
    "SELECT abs(random()) % 100, hex(randomblob(4)) FROM person",
    "INSERT INTO pair SELECT hex(randomblob(2)), name, random() FROM person",
]

WITHOUT_ORDER = [
    "SELECT * FROM item",
    "SELECT name FROM person WHERE score > 1",
    "SELECT DISTINCT substr(name, 1, 6) FROM item",
    "SELECT group_concat(name) FROM item",
    "SELECT json_group_array(name) FROM item WHERE price < 20",
    "SELECT person_id, count(*), group_concat(name, ';') FROM item GROUP BY person_id",
    "SELECT name FROM item UNION SELECT name FROM person",
    "SELECT name FROM item EXCEPT SELECT name FROM rich",
    "SELECT name FROM item INTERSECT SELECT name FROM rich",
    "SELECT p.name, i.name FROM person p JOIN item i ON i.person_id = p.id",
    "SELECT p.name, i.name FROM item i, person p WHERE i.price > p.score AND p.id < 3",
    "SELECT p.name, max(i.price), i.name FROM person p LEFT JOIN item i ON i.person_id = p.id GROUP BY p.id",
    "SELECT * FROM item LIMIT 5 OFFSET 3",
    "SELECT * FROM pair",
    "INSERT INTO pair SELECT name, made, count(*) FROM item GROUP BY name, made ON CONFLICT DO NOTHING",
    "SELECT * FROM rich",
    "SELECT a.id FROM item a WHERE price IN (SELECT price FROM item WHERE id < 9)",
    "SELECT name, price FROM item WHERE name > 'item 2' OR price > 30",
]

FLOATS = [
    "SELECT sum(price), total(price), avg(price) FROM item",
    "SELECT sum(price * 0.1), sum(price / 3.0) FROM item",
    "UPDATE person SET score = (SELECT avg(price) / 3 FROM item WHERE person_id = person.id)",
    "SELECT round(score, 3), printf('%.15g', score), score || '' FROM person",
    "SELECT 0.1 + 0.2, 1e308 * 10, -1e308 * 10, 9007199254740993.0, 1 / 3.0, 5 / 2, 5 % 3.7",
    "SELECT CAST('1.7976931348623157e308' AS REAL), CAST('0x10' AS INTEGER), CAST('12abc' AS INTEGER)",
    "SELECT sqrt(2), ceil(1.2), floor(-1.2), trunc(2.7), mod(7, 2.5), degrees(1), radians(180), pi()",
    "SELECT median(price), percentile(price, 90) FROM item",
    "INSERT INTO box (w, h) VALUES (0.1, 0.2), (1e-300, 1e-20), (3, 4.5)",
    "SELECT * FROM box",
    "SELECT printf('%e %g %.3f %d %s', 1.5, 1e100, 2.0005, 7, x'4142')",
]

INTEGERS = [
    "SELECT 9223372036854775807 + 1, 1 << 62, -1 >> 1, ~5, 7 & 3 | 8",
    "SELECT abs(-9223372036854775808)",
    "SELECT 1 / 0, 5 % 0, -7 / 2, -7 % 3",
    "SELECT '10' + 5, 'abc' + 1, x'31' + 1, true + true",
    "SELECT 1 = 1.0, '1' = 1, NULL IS NOT 1, 3 BETWEEN 1 AND 2",
    "SELECT max(1, '2', x'00'), min(NULL, 1), sign(-3), 0x7f",
    "SELECT sum(i) FROM (SELECT 9223372036854775807 AS i UNION ALL SELECT 1)",
    "SELECT id FROM item ORDER BY price * -1, name LIMIT 7",
    "SELECT count(DISTINCT price), count(*), sum(DISTINCT id) FROM item",
    "SELECT likely(id > 3), unlikely(id > 3), nullif(id, 4), ifnull(price, 0) FROM item WHERE id < 6",
    "SELECT hex(zeroblob(3)), unhex('4142'), octet_length('é'), length(x'0102')",
]

TEXT = [
    "SELECT name FROM person ORDER BY name",
    "SELECT name FROM person ORDER BY name COLLATE BINARY",
    "SELECT name FROM person ORDER BY name COLLATE NOCASE DESC",
    "SELECT name FROM person ORDER BY name COLLATE RTRIM",
    "SELECT upper(name), lower(name), length(name), hex(name), unicode(name) FROM person",
    "SELECT name FROM person WHERE name LIKE 'é%' OR name LIKE 'B%' OR name GLOB '[A-D]*'",
    "SELECT 'ß' = 'SS' COLLATE NOCASE, 'a' < 'B', 'é' < 'z'",
    "SELECT replace(name, 'n', 'N'), instr(name, 'n'), substr(name, -2), trim(name, 'A') FROM person",
    "SELECT quote(name), quote(score), char(9731, 65) FROM person WHERE id < 3",
    "SELECT concat_ws('-', name, id, NULL), format('%,d', 1234567) FROM person",
]

JSON = [
    """SELECT json('{"b": 1, "a": [1.0, 2e5, "é"]}'), json_object('z', 1, 'a', 0.1)""",
    "SELECT json_group_object(name, price) FROM item WHERE id < 8",
    'SELECT key, value, type FROM json_each(\'[1, 2.50, null, "x", {"k": true}]\')',
    """SELECT json_set('{"a": 1}', '$.b', json('[1, 2]')), json_remove('[1, 2, 3]', '$[1]')""",
    """SELECT '{"a": {"b": 7}}' -> 'a', '{"a": {"b": 7}}' ->> '$.a.b', json_valid('{'), hex(jsonb('[1, 2]'))""",
    "INSERT INTO history (what) SELECT json_object('id', id, 'name', name, 'price', price) FROM item WHERE id < 5",
    "SELECT json_extract(what, '$.price') FROM history WHERE json_valid(what)",
    'SELECT fullkey, atom FROM json_tree(\'{"a": [1, {"b": 2}]}\')',
]

WRITES = [
    "INSERT INTO person (name, score) VALUES ('ANN', 5) ON CONFLICT (name) DO UPDATE SET score = excluded.score",
    "INSERT OR IGNORE INTO person (name) VALUES ('Ann'), ('new')",
    "INSERT OR REPLACE INTO person (id, name) VALUES (3, 'three')",
    "REPLACE INTO person (name) VALUES ('four')",
    "INSERT INTO person (name) VALUES ('Ann')",
    "INSERT INTO item (person_id, name) VALUES (999, 'orphan')",
    "INSERT INTO item (name, price) VALUES ('cheap', -1)",
    "INSERT INTO strict_numbers (i) VALUES ('text')",
    "INSERT INTO strict_numbers VALUES (1, 2, 3, x'04', 5.5), (NULL, 1.5, 'x', NULL, 'any')",
    "UPDATE item SET price = price * 1.19 WHERE id % 2 RETURNING id, price",
    "DELETE FROM item WHERE id IN (SELECT id FROM item LIMIT 4) RETURNING name",
    "UPDATE item SET name = p.name FROM person p WHERE p.id = item.person_id AND item.id < 12",
    "DELETE FROM person WHERE name = 'dora'",
    "INSERT INTO item (person_id, name) SELECT id, name FROM person RETURNING id, made, luck",
    "SELECT changes(), total_changes(), last_insert_rowid()",
    "INSERT INTO item DEFAULT VALUES",
    "UPDATE pair SET n = n + 1",
    "INSERT INTO text_search VALUES ('running runners ran'), ('the quick brown fox'), ('run away')",
    "SELECT rowid, highlight(text_search, 0, '<', '>') FROM text_search WHERE text_search MATCH 'run'",
    "INSERT INTO text_search (text_search) VALUES ('optimize')",
    "INSERT INTO places VALUES (1, 0, 1.1, 0, 1.1), (2, 0.5, 2, 0.5, 2), (3, 9, 10, 9, 10)",
    "SELECT * FROM places WHERE x1 >= 1 AND y0 <= 1",
    "SELECT seq FROM sqlite_sequence",
]

QUERIES = [
    "WITH RECURSIVE n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n WHERE i < 50) SELECT sum(i), total(i) FROM n",
    "WITH RECURSIVE n(i) AS (VALUES (1) UNION SELECT i * 3 % 17 FROM n) SELECT i FROM n",
    "WITH top AS MATERIALIZED (SELECT * FROM item WHERE price > 20) SELECT count(*), min(name) FROM top",
    "WITH t(x) AS (VALUES (3), (1), (2)) INSERT INTO history (dice) SELECT x FROM t",
    "SELECT name, row_number() OVER (ORDER BY price), rank() OVER (PARTITION BY person_id ORDER BY price) FROM item",
    "SELECT id, sum(price) OVER (ORDER BY id ROWS BETWEEN 2 PRECEDING AND CURRENT ROW) FROM item",
    "SELECT id, lag(name) OVER (), first_value(price) OVER (PARTITION BY person_id), ntile(4) OVER () FROM item",
    "SELECT id, avg(price) OVER (ORDER BY price RANGE BETWEEN 5 PRECEDING AND 5 FOLLOWING) FROM item",
    "SELECT id, percent_rank() OVER w, cume_dist() OVER w FROM item WINDOW w AS (ORDER BY price)",
    "SELECT count(*) FILTER (WHERE price > 10), max(made), min(luck) FROM item",
    "SELECT typeof(price), typeof(made), typeof(tag), typeof(NULL) FROM item LIMIT 1",
    "SELECT CASE WHEN score > 2 THEN 'high' ELSE 'low' END, iif(id > 3, 1, 0), coalesce(born, 'none') FROM person",
    "SELECT value, typeof(value) FROM json_each(json_array(1, 2.5, NULL))",
    "PRAGMA table_info(item)",
    "PRAGMA foreign_key_check",
    "SELECT name, \"notnull\" FROM pragma_table_info('person')",
]

SCHEMA_CHANGES = [
    "ALTER TABLE person ADD COLUMN city TEXT DEFAULT 'Rome'",
    "ALTER TABLE person RENAME COLUMN city TO town",
    "ALTER TABLE person DROP COLUMN town",
    "ALTER TABLE pair RENAME TO couple",
    "CREATE TABLE copied AS SELECT * FROM item WHERE price > 15",
    "ANALYZE",
    "SELECT * FROM item WHERE price > 15 AND name > 'item 1'",
    "SELECT * FROM sqlite_stat1",
    "CREATE INDEX copied_name ON copied (name)",
    "REINDEX",
    "SELECT sql FROM sqlite_schema",
    "PRAGMA user_version = 7",
    "PRAGMA user_version",
    "DROP INDEX copied_name",
    "DROP TABLE copied",
    "SAVEPOINT one",
]

FUNCTIONS = [
    "SELECT sin(1)",
    "UPDATE person SET score = atan(score)",
    "SELECT pow(2, 0.5), log(10)",
    "SELECT name REGEXP '(a+)+$' FROM person",
]

REFUSED = [
    "SELECT datetime('now', 'localtime')",
    "SELECT strftime('%H', 'now', 'utc')",
    "SELECT sqlite_version()",
    "SELECT load_extension('x')",
    "ATTACH 'other.db' AS other",
    "DETACH main",
    "VACUUM",
    "BEGIN",
    "COMMIT",
    "ROLLBACK",
    "CREATE TEMP TABLE t (a)",
    "CREATE TEMP VIEW v AS SELECT 1",
    "SELECT * FROM dbstat",
    "PRAGMA writable_schema = ON",
    "PRAGMA cache_size = 1",
    "PRAGMA foreign_keys = OFF",
    "PRAGMA optimize",
    "DELETE FROM sqlite_stat1",
    "INSERT INTO person (id) VALUES (9223372036854775807)",
]
"""Each of these is refused, and docs/sql.md says why."""

ACCEPTED = [
    *SCHEMA, *PEOPLE, *ITEMS, *DATES, *RANDOM, *WITHOUT_ORDER, *FLOATS, *INTEGERS, *TEXT, *JSON, *WRITES, *QUERIES,
    *FUNCTIONS, *SCHEMA_CHANGES, *RANDOM[:-1],
]  # fmt: skip

TABLES = ["person", "item", "history", "box", "strict_numbers", "couple", "text_search", "places", "sqlite_schema"]
