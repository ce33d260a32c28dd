"""A schema, and statements on it that would stop every member if they entered the log without a limit."""

from tests.sql.long_queries import numbers

SCHEMA = [
    "CREATE TABLE category (id INTEGER PRIMARY KEY, parent, name, path)",
    "INSERT INTO category VALUES (1, 3, 'garden', NULL), (2, 1, 'tools', NULL), (3, 2, 'spades', NULL)",
    f"CREATE TABLE item AS SELECT n, printf('%.300c', 'x') AS note FROM {numbers(3000)}",
    "CREATE TABLE report (body)",
]

CYCLE = """
    WITH RECURSIVE tree(id, path) AS (
        SELECT id, name FROM category WHERE id = 1
        UNION ALL SELECT c.id, tree.path || '/' || c.name FROM category c JOIN tree ON c.parent = tree.id)
    UPDATE category SET path = tree.path FROM tree WHERE tree.id = category.id
"""

FORGOTTEN_JOIN = "INSERT INTO report SELECT json_group_array(a.note) FROM item a, item b"


def document_with_trigger(moment, size):
    """Return the statements for a row of `size` bytes, whose trigger fires itself BEFORE or AFTER an update."""
    return [
        "CREATE TABLE document (id INTEGER PRIMARY KEY, version, body)",
        f"INSERT INTO document VALUES (1, 0, printf('%.{size}c', 'x'))",
        f"CREATE TRIGGER touch {moment} UPDATE ON document BEGIN "
        "UPDATE document SET version = version + 1, body = trim(new.body) WHERE id = new.id; END",
    ]
