"""The steps that create a virtual table again: FTS5, FTS3 and FTS4, R-trees and Geopoly.

These keep their data in shadow tables, which no statement on a cluster may write: a wrong byte in them would be
corruption on every member. So rows are read through the virtual table, and the cluster builds its own index of them.
"""

import re
import sqlite3
from collections.abc import Iterator
from itertools import islice
from typing import Final

import apsw

from octopii.sql.dumps.steps import Rows, Step, quote, quote_all, select_rows
from octopii.sql.tokens import token_matches, unquote

_IDS_PER_STATEMENT = 1000

# The end of the name of each shadow table, and how SQLite's modules begin its columns. The name alone proves nothing.
_SHADOW_TABLE: Final = re.compile(
    r"""CREATE\ TABLE\ (?:IF\ NOT\ EXISTS\ )?(['"])(?P<owner>(?:(?!\1).|\1\1)+)_(?:
        data\1\(id\ INTEGER\ PRIMARY\ KEY,\ block\ BLOB\)
      | idx\1\(segid,\ term,\ pgno,
      | config\1\(k\ PRIMARY\ KEY,\ v\)
      | content\1\((?:doc)?id\ INTEGER\ PRIMARY\ KEY,\ (?:c\d+[,)]|'c0)
      | docsize\1\((?:doc)?id\ INTEGER\ PRIMARY\ KEY,\ (?:sz|size)\ BLOB
      | segments\1\(blockid\ INTEGER\ PRIMARY\ KEY,\ block\ BLOB\)
      | segdir\1\(level\ INTEGER,\ ?idx\ INTEGER,
      | stat\1\(id\ INTEGER\ PRIMARY\ KEY,\ value\ BLOB\)
      | node\1\(nodeno\ INTEGER\ PRIMARY\ KEY,\ ?data
      | rowid\1\(rowid\ INTEGER\ PRIMARY\ KEY,\ ?nodeno
      | parent\1\(nodeno\ INTEGER\ PRIMARY\ KEY,\ ?parentnode
    )""",
    re.VERBOSE | re.DOTALL,
)


class IndexNotRebuildable(sqlite3.NotSupportedError):
    """A contentless full-text table has an index that no text is known to lead to."""

    def __init__(self, name: str) -> None:
        super().__init__(
            f"the full-text table {quote(name)} stores no text, and its index cannot be built again from its terms; "
            "drop it in a copy of the database, and fill it again from your program"
        )


def shadow_table_owner(sql: str) -> str | None:
    """Return the virtual table for which SQLite would create a table with this statement, in lower case."""
    found = _SHADOW_TABLE.match(sql)
    return found and found["owner"].replace(found[1] * 2, found[1]).lower()


class VirtualTable:
    """A virtual table of an SQLite file."""

    def __init__(self, source: apsw.Connection, name: str, sql: str) -> None:
        self._source = source
        self._name = name
        self._sql = sql
        matches = list(token_matches(sql))
        using = next(at for at, match in enumerate(matches) if match[0].lower() == "using")
        self._definition = sql[matches[using].start() :]
        words = [match[0] for match in matches[using + 1 :]]
        self._module = unquote(words[0]).lower()
        self._options = {
            words[at - 1].lower(): "" if words[at + 1] in ",)" else unquote(words[at + 1])
            for at in range(1, len(words) - 1)
            if words[at] == "=" and self._module != "fts3"  # where it would be part of a column
        }

    def steps(self) -> Iterator[Step]:
        """Yield what creates and fills the table, after the tables and views that it may index.

        Raises `IndexNotRebuildable`, and does so before the first step.
        """
        is_contentless = self._options.get("content") == ""
        contents = self._contentless_rows() if is_contentless else self._rows()
        yield self._sql
        if self._module == "fts5":
            settings = f"SELECT k, v FROM {self._shadow('config')} WHERE k != 'version'"
            yield Rows(self._name, [self._name, "rank"], self._source.execute(settings))
        yield from contents

    def _shadow(self, suffix: str) -> str:
        return "main." + quote(f"{self._name}_{suffix}")

    def _has_shadow(self, suffix: str) -> bool:
        return self._source.table_exists("main", f"{self._name}_{suffix}")

    def _columns(self) -> list[str]:
        names = self._source.execute("SELECT name FROM pragma_table_info(?, 'main')", (self._name,))
        return [name for (name,) in names] + ([self._options["languageid"]] if "languageid" in self._options else [])

    def _rows(self) -> Iterator[Step]:
        table = quote(self._name)
        if self._module in ("rtree", "rtree_i32"):
            yield Rows(self._name, None, select_rows(self._source, self._columns(), table))
        elif self._module in ("fts3", "fts4", "fts5", "geopoly"):  # the other modules store nothing
            columns = ["docid" if self._module in ("fts3", "fts4") else "rowid", *self._columns()]
            if "content" not in self._options:
                yield Rows(self._name, columns, select_rows(self._source, columns, table))
            elif not self._has_shadow("docsize"):
                yield f"INSERT INTO {table}({table}) VALUES('rebuild')"
            else:  # not 'rebuild', because a program may index only some rows of the other table
                ids, names = self._source.execute(f"SELECT rowid FROM {self._shadow('docsize')}"), quote_all(columns)
                while some := ",".join(str(row_id) for (row_id,) in islice(ids, _IDS_PER_STATEMENT)):
                    yield f"INSERT INTO {table}({names}) SELECT {names} FROM {table} WHERE rowid IN ({some})"

    def _contentless_rows(self) -> Iterator[Step]:
        """Return rows whose texts are the terms of the index, if they lead to the same index."""
        if self._module != "fts5":
            if self._source.execute(f"SELECT 1 FROM {self._shadow('segdir')} LIMIT 1").fetchall():
                raise IndexNotRebuildable(self._name)
            return iter(())
        columns = ["rowid", *self._columns()]
        self._join_terms(columns[1:])
        self._source.execute(f"""
            CREATE VIRTUAL TABLE temp.octopii_copy {self._definition};
            CREATE VIRTUAL TABLE temp.octopii_new USING fts5vocab(temp, octopii_copy, instance);
            INSERT INTO octopii_copy({quote_all(columns)}) SELECT * FROM octopii_rows""")
        pairs = [("* FROM octopii_old", "* FROM octopii_new"), ("* FROM octopii_new", "* FROM octopii_old")]
        if self._has_shadow("docsize"):  # the lengths are part of the rank
            pairs.append((f"id, sz FROM {self._shadow('docsize')}", "id, sz FROM octopii_copy_docsize"))
        if any(self._source.execute(f"SELECT EXISTS (SELECT {one} EXCEPT SELECT {other})").get for one, other in pairs):
            raise IndexNotRebuildable(self._name)
        return iter([Rows(self._name, columns, self._source.execute("SELECT * FROM octopii_rows"))])

    def _join_terms(self, columns: list[str]) -> None:
        """Create the temporary table `octopii_rows`, with the terms of each document in their order."""
        is_trigram = self._options.get("tokenize", "").lower().lstrip("'\" ").startswith("trigram")
        term, separator = ("iif(offset = 0, term, substr(term, -1))", "") if is_trigram else ("term", " ")
        for name in ("new", "old", "copy", "texts", "rows"):
            self._source.execute(f"DROP TABLE IF EXISTS temp.octopii_{name}")
        table = "main." + quote(self._name)
        ids = f"SELECT id FROM {self._shadow('docsize')}"
        ids = ids if self._has_shadow("docsize") else "SELECT DISTINCT doc AS id FROM octopii_texts"
        text = "(SELECT text FROM octopii_texts WHERE doc = ids.id AND col = ?)"
        if self._has_shadow("content"):  # the option contentless_unindexed
            values = [f"coalesce({text}, (SELECT {quote(name)} FROM {table} WHERE rowid = ids.id))" for name in columns]
        else:
            values = [text] * len(columns)
        self._source.execute(f"""
            CREATE VIRTUAL TABLE temp.octopii_old USING fts5vocab(main, {quote(self._name)}, instance);
            CREATE TEMP TABLE octopii_texts (doc, col, text, PRIMARY KEY (doc, col));
            CREATE TEMP TABLE octopii_rows ({",".join(f"c{at}" for at in range(len(columns) + 1))});
            INSERT INTO octopii_texts
                SELECT doc, col, group_concat({term}, '{separator}' ORDER BY offset) FROM octopii_old GROUP BY 1, 2""")
        self._source.execute(f"INSERT INTO octopii_rows SELECT id, {','.join(values)} FROM ({ids}) AS ids", columns)
