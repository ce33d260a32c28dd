"""A class with tables whose scripts depend on the price that its process gets; see `tills.py`."""

import os
import time

from octopii import command, query, sql

PRICE = int(os.environ.get("PRICE", "100"))
SCRIPTS = {
    100: (),
    90: ("ALTER TABLE sale ADD note TEXT; CREATE INDEX by_note ON sale (note)", "UPDATE sale SET note = 'early'"),
    0: ("UPDATE sale SET price = (WITH n(i) AS (SELECT 0.01 UNION ALL SELECT i FROM n) SELECT max(pause(i)) FROM n)",),
}


class Shop(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE sale (id INTEGER PRIMARY KEY, price INTEGER); CREATE TABLE ballast (data)", *SCRIPTS[PRICE])
    sql_functions = (sql.Function("pause", time.sleep, arguments=1),)

    @command
    def fill(self) -> None:
        self.db.execute("INSERT INTO ballast VALUES (zeroblob(5e6))")  # a smaller database gets no pre-copy

    @command
    def sell(self) -> int:
        return self.db.execute("INSERT INTO sale (price) VALUES (?) RETURNING id", (PRICE,)).fetchone()[0]

    @query
    def sales(self) -> list[list[int | str | None]]:
        return [list(row) for row in self.db.execute("SELECT * FROM sale")]
