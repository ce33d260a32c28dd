"""What scripts lose or break is found on an empty database, and a correct copy of a table is not taken for a loss."""

import pytest

from octopii import sql
from octopii.sql.tables import rehearsal
from octopii.sql.tables.rehearsal import Rehearsal
from octopii.testing import migrate_state

ORDERS = "CREATE TABLE orders (id INTEGER PRIMARY KEY, seat TEXT, show TEXT); CREATE TABLE audit (seat);"
ONE_SALE = "CREATE UNIQUE INDEX one_sale ON orders (seat, show)"
BY_SEAT = "CREATE INDEX by_seat ON orders (seat)"
OPEN_SALE = "CREATE UNIQUE INDEX open_sale ON orders (lower(seat)) WHERE show IS NULL"
AUDITED = "CREATE TRIGGER audited AFTER INSERT ON orders BEGIN INSERT INTO audit VALUES (new.seat); END"
SEATS = "CREATE VIEW seats AS SELECT seat FROM orders"
SELL = "CREATE TRIGGER sell INSTEAD OF INSERT ON seats BEGIN INSERT INTO orders (seat) VALUES (new.seat); END"
COLUMNS = "id INTEGER PRIMARY KEY, seat TEXT NOT NULL, show TEXT"


def copy(columns=COLUMNS, kept="*"):
    return (
        f"CREATE TABLE copy ({columns}); INSERT INTO copy SELECT {kept} FROM orders; DROP TABLE orders; "
        "ALTER TABLE copy RENAME TO orders;"
    )


RENAME_FIRST = (
    f"ALTER TABLE orders RENAME TO old; CREATE TABLE orders ({COLUMNS}); INSERT INTO orders SELECT * FROM old;"
)
RENAMED_SEAT = COLUMNS.replace("seat", "place")
WITHOUT_SEAT = copy("id, show", "id, show")


@pytest.fixture
def defects(tmp_path):
    def find(earlier, *scripts, functions=()):
        return Rehearsal("Shop", (ORDERS + earlier, *scripts), functions).find_defects(1, str(tmp_path))

    return find


LOSSES = {
    "index": (BY_SEAT, copy()),
    "unique index": (ONE_SALE, copy()),
    "partial index on an expression": (OPEN_SALE, copy()),
    "trigger": (AUDITED, copy()),
    "original renamed first": (ONE_SALE, RENAME_FIRST + "DROP TABLE old"),
    "original dropped by the next script": (ONE_SALE, RENAME_FIRST, "DROP TABLE old"),
    "name still taken": (BY_SEAT, RENAME_FIRST + "CREATE INDEX IF NOT EXISTS by_seat ON orders (seat)"),
    "table created by the next script": (BY_SEAT, "DROP TABLE orders", f"CREATE TABLE orders ({COLUMNS})"),
    "renamed column": (ONE_SALE, copy(RENAMED_SEAT, "id, seat, show")),
    "renamed column with a star": (ONE_SALE, copy(RENAMED_SEAT)),
    "no longer unique": (ONE_SALE, copy() + "CREATE INDEX other ON orders (seat, show)"),
    "wider constraint": (ONE_SALE, copy(COLUMNS + ", UNIQUE (seat, show, id)")),
    "partial substitute": (ONE_SALE, copy() + "CREATE UNIQUE INDEX other ON orders (seat, show) WHERE id > 5"),
    "weaker collation": (
        BY_SEAT.replace("INDEX", "UNIQUE INDEX")[:-1] + " COLLATE NOCASE)",
        copy(COLUMNS + ", UNIQUE (seat)"),
    ),
    "other first column": (BY_SEAT, copy() + "CREATE INDEX other ON orders (show, seat)"),
    "other spelling": ('CREATE INDEX "By seat" ON ORDERS (Seat)', copy().replace("orders", "[Orders]")),
    "trigger of a view": (f"{SEATS}; {SELL}", f"DROP VIEW seats; {SEATS}"),
    "text like a dropped column": ("CREATE UNIQUE INDEX one ON orders (id) WHERE show = 'seat'", WITHOUT_SEAT),
    "table like a dropped column": (f"ALTER TABLE orders ADD orders; {ONE_SALE}", copy(kept="id, seat, show")),
    "function like a dropped column": (f"ALTER TABLE orders ADD lower; {OPEN_SALE}", copy(kept="id, seat, show")),
    "dropped column's name in another table": (AUDITED.replace("VALUES (new.seat)", "(seat) VALUES (1)"), WITHOUT_SEAT),
}


@pytest.mark.parametrize("scripts", LOSSES.values(), ids=LOSSES)
def test_loss_is_found(scripts, defects):
    (text,) = defects(*scripts)
    assert text.startswith("Shop.schema[1] loses the ")


@pytest.mark.parametrize("scripts", LOSSES.values(), ids=LOSSES)
def test_further_script_with_the_advised_statement_accepts_a_loss(scripts, defects):
    (text,) = defects(*scripts)
    assert defects(*scripts, text.rpartition(" run ")[2]) == []


def test_index_that_has_stayed_with_a_renamed_table_needs_another_name(defects):
    (text,) = defects(BY_SEAT, RENAME_FIRST)
    assert "create it again under another name" in text
    assert defects(BY_SEAT, RENAME_FIRST, BY_SEAT.replace("by_seat", "other")) == []


NO_LOSSES = {
    "created again": (f"{ONE_SALE}; {AUDITED}", f"{copy()} {ONE_SALE}; {AUDITED}"),
    "created again by the next script": (AUDITED, copy(), AUDITED),
    "changed under its name": (ONE_SALE, copy() + "CREATE INDEX ONE_SALE ON orders (show)"),
    "dropped by name": (f"{ONE_SALE}; {AUDITED}", f"DROP INDEX main.one_sale; DROP TRIGGER [audited]; {copy()}"),
    "constraint": (ONE_SALE, copy(COLUMNS + ", UNIQUE (show, seat)")),
    "stricter constraint": (ONE_SALE, copy(COLUMNS + ", UNIQUE (seat COLLATE NOCASE)")),
    "constraint on a renamed column": (ONE_SALE, copy(RENAMED_SEAT + ", UNIQUE (place, show)")),
    "primary key": (ONE_SALE, copy("id, seat, show, PRIMARY KEY (seat, show)")),
    "row id": ("CREATE UNIQUE INDEX by_id ON orders (id)", copy()),
    "longer index": (BY_SEAT, copy() + "CREATE INDEX other ON orders (seat, show)"),
    "index under another name": (OPEN_SALE, copy() + OPEN_SALE.replace("open_sale", "other")),
    "trigger under another name": (AUDITED, copy() + AUDITED.replace("audited", "other")),
    "substitute dropped later": (BY_SEAT, copy() + BY_SEAT.replace("by_seat", "other"), "DROP INDEX other"),
    "dropped column": (f"{ONE_SALE}; {OPEN_SALE}; {AUDITED}", WITHOUT_SEAT),
    "dropped column in single quotes": ("CREATE INDEX by_seat ON orders ('seat')", WITHOUT_SEAT),
    "dropped column that fires": ("CREATE TRIGGER t AFTER UPDATE OF seat ON orders BEGIN SELECT 1; END", WITHOUT_SEAT),
    "dropped column that a trigger sets": (
        "CREATE TRIGGER t AFTER INSERT ON orders BEGIN UPDATE orders SET seat = 1; END",
        WITHOUT_SEAT,
    ),
    "dropped column beside a new one": (ONE_SALE, copy("id, show, price", "id, show, 0")),
    "dropped table": (f"{ONE_SALE}; {AUDITED}", "DROP TABLE orders"),
    "renamed table": (f"{ONE_SALE}; {AUDITED}", "ALTER TABLE orders RENAME TO sales"),
    "renamed column in place": (f"{ONE_SALE}; {AUDITED}", "ALTER TABLE orders RENAME seat TO place"),
    "constraint removed": ("", copy(COLUMNS + ", UNIQUE (seat)"), copy()),
    "loss of an earlier deploy": (f"{ONE_SALE}; {copy()}", copy()),
}


@pytest.mark.parametrize("scripts", NO_LOSSES.values(), ids=NO_LOSSES)
def test_correct_change_is_no_loss(scripts, defects):
    assert defects(*scripts) == []


TICKET = f"{ONE_SALE}; CREATE TABLE ticket (seat, show, FOREIGN KEY (seat, show) REFERENCES orders (seat, show))"
BREAKS = {
    "view of the original": ("SELECT fails on seats", SEATS, RENAME_FIRST + "DROP TABLE old"),
    "new view": ("SELECT fails on seats", "", SEATS.replace("seat FROM", "saet FROM")),
    "insert trigger": ("INSERT fails on orders", AUDITED, "DROP TABLE audit"),
    "update trigger": ("UPDATE fails on orders", AUDITED.replace("INSERT ON", "UPDATE OF show ON"), "DROP TABLE audit"),
    "delete trigger": ("DELETE fails on orders", "", AUDITED.replace("INSERT ON", "DELETE ON")),
    "trigger of a view": ("INSERT fails on seats", SEATS, SELL.replace("new.seat", "new.saet")),
    "index of a foreign key": ("INSERT fails on ticket", TICKET, "DROP INDEX one_sale"),
    "missing parent": ("INSERT fails on line", "", "CREATE TABLE line (of REFERENCES ordres)"),
}


@pytest.mark.parametrize("case", BREAKS.values(), ids=BREAKS)
def test_broken_schema_is_found(case, defects):
    wanted, *scripts = case
    (text,) = defects(*scripts)
    assert wanted in text


NO_BREAKS = {
    "repaired by the next script": (SEATS, "DROP TABLE orders", "DROP VIEW seats"),
    "broken by an earlier deploy": (f"{SEATS}; DROP TABLE orders", "CREATE TABLE other (a)"),
    "view for plain reads": ("", "CREATE VIEW build AS SELECT sqlite_version()"),
    "included functions": ("", "CREATE VIEW odd AS SELECT pow(id, 2) FROM orders WHERE seat REGEXP 'A'"),
    "trigger of a view": (SEATS, SELL),
    "generated column": ("ALTER TABLE orders ADD row AS (seat)", AUDITED.replace("INSERT ON", "UPDATE ON")),
    "blob in a view": ("", "CREATE VIEW mark AS SELECT x'ff80'"),
    "blob in a default": ("CREATE TABLE line (of REFERENCES orders, mark DEFAULT x'ff80')", "SELECT 1"),
    "search": ("CREATE VIRTUAL TABLE words USING fts5(seat)", AUDITED.replace("INTO audit", "INTO words")),
}


@pytest.mark.parametrize("scripts", NO_BREAKS.values(), ids=NO_BREAKS)
def test_working_schema_is_not_taken_for_broken(scripts, defects):
    assert defects(*scripts) == []


def test_view_may_call_a_function_of_the_class(defects):
    view = "CREATE VIEW rows AS SELECT row_of(seat) FROM orders"
    assert defects("", view, functions=[sql.Function("row_of", lambda seat: seat[0])]) == []


def shop(*scripts):
    return type("Shop", (sql.ReplicatedWithTables,), {"schema": scripts})()


def test_migration_in_a_test_warns():
    """It may be the test of a script that has run long ago, so it goes on."""
    with pytest.warns(RuntimeWarning, match="loses the index one_sale of orders"):
        migrate_state(shop(ORDERS + ONE_SALE, copy()), shop(ORDERS + ONE_SALE))


def test_deploy_does_not_run_the_earlier_scripts_again(monkeypatch):
    """A history of some hundred scripts takes seconds."""
    old, new = shop(ORDERS), shop(ORDERS, BY_SEAT)
    monkeypatch.setattr(rehearsal, "run_script", lambda *_: pytest.fail("the class has been checked before"))
    migrate_state(new, old)
