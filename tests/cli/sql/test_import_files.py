"""What `.import` makes of a file before it writes anything. A local database stands in for the cluster."""

import contextlib
import io
import sqlite3
from pathlib import Path

import apsw
import pytest

from octopii.base.text import open_text
from octopii.cli.sql.contents import open_file
from octopii.cli.sql.imports import checked_rows, csv_file
from octopii.cli.sql.imports.batches import BATCH_SECONDS, SLOW_BATCHES, Pace
from octopii.cli.sql.imports.checked_rows import CHUNK_BYTES, CHUNK_ROWS, CheckedRows, RowCursor
from octopii.cli.sql.imports.columns import Table
from octopii.cli.sql.imports.csv_file import MAX_HEADER_LINE, read_csv
from octopii.cli.sql.imports.sqlite_file import read_table
from octopii.errors import ConfigError
from tests.cli.sql.databases import create

COLUMNS = "sku TEXT, name TEXT, cents INTEGER, twice AS (cents * 2)"
CLEAN = 'sku,name,cents\n007,"Tee, ""grün""\nlose",150\n008,,\n'
ROWS = [("007", 'Tee, "grün"\nlose', 150), ("008", "", None)]


def table(columns=COLUMNS):
    with contextlib.closing(sqlite3.connect(":memory:")) as db:
        db.execute(f"CREATE TABLE item ({columns})")
        return Table(db, "ITEM")


def source(data, columns=COLUMNS):
    return read_csv(open_text(io.BytesIO(data if isinstance(data, bytes) else data.encode())), "f.csv", table(columns))


def read(data, columns=COLUMNS):
    return [row for chunk in source(data, columns).chunks for row in chunk.rows]


@pytest.mark.parametrize(
    "data",
    [
        CLEAN,
        CLEAN.rstrip(),
        CLEAN.encode("utf-8-sig"),
        CLEAN.encode("utf-16"),
        'sku;name;cents\r\n007;"Tee, ""grün""\nlose";150\r\n008;;\r\n',
        ' CENTS \t"Name"\tSku\r 150 \t"Tee, ""grün""\nlose"\t007\r\t\t008\r',
        'sku, name, cents\n007, "Tee, ""grün""\nlose", 150\n008, , \n',
        ',sku,name,cents,\n,007,"Tee, ""grün""\nlose",150,\n,008,,,\n',
        'sku,twice,name,cents\n007,300,"Tee, ""grün""\nlose",150\n008,,,\n',
        f'Name\n"Prices; all, of them\n,,\n\n{CLEAN}',
        CLEAN.replace("150\n", "150\n\n,,\n  \nsku,name,cents\n") + ",,\n",
        CLEAN.replace("150\n", '150\n\ufeff"sku",name,cents\n').encode("utf-8-sig"),
    ],
)
def test_a_file_gives_the_same_rows_however_it_was_saved(data):
    assert read(data) == ROWS


@pytest.mark.parametrize(
    ("declared", "cells", "values"),
    [
        ("VARCHAR(9)", ["007", " 1,5 ", ""], ["007", " 1,5 ", ""]),
        ("", ["007", ""], ["007", ""]),
        ("UNSIGNED BIG INT", ["007", "-3", "2.0", "", str(2**63 - 1)], [7, -3, 2.0, None, 2**63 - 1]),
        ("DOUBLE PRECISION", ["1", ".5e1", "-inf", " ", "9" * 20], [1.0, 5.0, -float("inf"), None, 1e20]),
        ("DECIMAL(10, 2)", ["19.99", "20", ""], [19.99, 20, None]),
        ("BOOLEAN", ["TRUE", "f", "1", "0", ""], [1, 0, 1, 0, None]),
        *((name, ["2025-01-31", ""], ["2025-01-31", None]) for name in ("DATE", "DATETIME", "UUID", "INTERVAL")),
    ],
)
def test_the_declared_type_decides_what_a_cell_becomes(declared, cells, values):
    rows = read("a;b\n" + "".join(f"x;{cell}\n" for cell in cells), f"a TEXT, b {declared}")
    assert repr([value for _, value in rows]) == repr(values)


@pytest.mark.parametrize(
    ("declared", "cell"),
    [
        *((name, "1,5") for name in ("INT", "REAL", "NUMERIC", "BOOL")),
        *(("INTEGER", cell) for cell in ("1.5", "1.000", "1_000", "٣", "NULL", str(2**63), "9" * 5000)),
        *(("INTEGER", cell) for cell in ("1e30", f"{2**53 + 1}.0")),
        *(("REAL", cell) for cell in ("nan", "1 000", "$5", "1.2.3")),
    ],
    ids=lambda text: text[:20],
)
def test_a_cell_that_sqlite_would_misread_is_refused(declared, cell):
    with pytest.raises(ConfigError, match=r"f.csv, line 3, column 2 \(b\): '"):
        read(f"a;b\nx;1\nx;{cell}\n", f"a TEXT, b {declared}")


@pytest.mark.parametrize(
    ("data", "message"),
    [
        ("Title\nsku,prize\n", "line 2, column 2: item has no column 'prize'; .* sku, name, cents$"),
        ("sku,SKU\n", "line 1, column 2: the header names sku twice"),
        ("twice\n2\n", "line 1: the header names only generated columns"),
        (",sku\n0,a\n", "line 2, column 1: '0' has no name"),
        (f"{CLEAN}009,Te", r"line 5, column 3 \(cents\): the row is cut off"),
        (f'{CLEAN}009,"Te', r"line 5, column 2 \(name\): the quote is not closed"),
        (f'{CLEAN}"0\n9","Te,1\n010,"b",2\n', r"line 5, column 2 \(name\): the quote is not closed"),
        (f"sku,name\n006,Cake\n{CLEAN}", "line 3, column 3: the row has 3 cells"),
        ("sku,name\n006,Cake\nName,SKU\nTea,007\n", "line 3: it looks like another header"),
        ("cents,name\n1,5,\n", "line 2, column 3: the row has 3 cells"),
        (CLEAN.encode("cp1252"), "line 2, character 15: the text is not UTF-8.* iconv"),
        ("007,Tee,150\n", r"no header .*\(line 1 is '007,Tee,150'\).*: sku,name,cents$"),
        ("", "it is empty"),
        ("\n" * MAX_HEADER_LINE + CLEAN, "no header"),
    ],
)
def test_a_fault_is_named_with_its_place(data, message):
    with pytest.raises(ConfigError, match=message):
        read(data)


@pytest.mark.parametrize(
    ("module", "limit", "message"),
    [
        (csv_file, "MAX_PENDING_CHARACTERS", "line 3: it has 20 characters or more"),
        (csv_file, "MAX_VALUE_BYTES", r"line 3, column 2 \(name\): the cell has more than 20"),
        (checked_rows, "MAX_VALUE_BYTES", "line 3: the row has more than 20 bytes"),
    ],
)
def test_a_row_has_a_limit(monkeypatch, request, module, limit, message):
    monkeypatch.setattr(module, limit, 20)
    monkeypatch.setattr(csv_file, "MAX_TITLE_CHARACTERS", 10)  # it is below all three
    before = csv_file.csv.field_size_limit()
    request.addfinalizer(lambda: csv_file.csv.field_size_limit(before))
    with pytest.raises(ConfigError, match=message):  # noqa: PT012  (the header is read first)
        rows = CheckedRows("f.csv", source(f"sku,name\n1,a\n2,{'b' * 21}\n"))
        request.addfinalizer(rows.close)
        rows.fill(lambda _count: None)


def test_a_title_has_a_limit(monkeypatch):
    monkeypatch.setattr(csv_file, "MAX_TITLE_CHARACTERS", 20)
    with pytest.raises(ConfigError, match="no header"):
        read(f"{'x' * 20}\n{CLEAN}")


@pytest.mark.parametrize(("cell", "sizes"), [("a", [CHUNK_ROWS, 1]), ("a" * CHUNK_BYTES, [1, 1])], ids=["many", "wide"])
def test_a_chunk_has_a_limit(cell, sizes):
    assert [len(chunk.lines) for chunk in source("sku\n" + f"{cell}\n" * sum(sizes)).chunks] == sizes


def test_a_position_does_not_depend_on_the_steps_that_led_to_it():
    with contextlib.closing(CheckedRows("f.csv", source("cents\n" + "1\n\n" * 2500))) as rows:
        rows.fill(lambda _count: None)
        by_rows, by_line = RowCursor(rows), RowCursor(rows)
        by_rows.skip_rows(7)
        by_line.skip_to_line(4001)
        by_rows.skip_rows(1993)
        assert (by_rows.position, by_rows.next_line) == (by_line.position, 4002)


def test_wide_rows_make_a_batch_short():
    with contextlib.closing(CheckedRows("f.csv", source("sku\n" + f"{'a' * 100}\n" * 50))) as rows:
        rows.fill(lambda _count: None)
        assert [RowCursor(rows).count_within(50, size) for size in (1, 1000)] == [1, 9]


def test_batches_grow_by_steps_and_shrink_only_if_several_are_slow():
    pace = Pace()
    sizes = []
    for seconds in [0.0] * 5 + [BATCH_SECONDS * 4] * SLOW_BATCHES:
        pace.on_committed(pace.rows, seconds)
        sizes.append(pace.rows)
    assert sizes == [2, 4, 8, 16, 32, 32, 32, 8]


def read_database(path):
    with open_file(str(path), "old.db") as file:
        return [row for chunk in read_table(file, "old.db", table()).chunks for row in chunk.rows]


def test_a_column_that_only_the_file_generates_is_copied_or_left_out(tmp_path):
    script = "CREATE TABLE Item (twice, SKU, cents AS (twice / 2), other AS (1)); INSERT INTO item VALUES (6, x'00')"
    assert read_database(create(tmp_path / "old.db", script)) == [(b"\0", 3)]


@pytest.mark.parametrize(("script", "message"), [("other (sku)", "has no table item"), ("item (x)", "no column 'x'")])
def test_a_database_that_does_not_fit_is_refused(tmp_path, script, message):
    with pytest.raises(ConfigError, match=message):
        read_database(create(tmp_path / "old.db", f"CREATE TABLE {script}"))


@pytest.mark.parametrize("keeps_log", [False, True])
def test_a_database_in_wal_mode_is_left_as_it_was(tmp_path, keeps_log):
    with contextlib.closing(apsw.Connection(str(tmp_path / "old.db"))) as db:
        db.config(apsw.SQLITE_DBCONFIG_NO_CKPT_ON_CLOSE, int(keeps_log))
        db.pragma("synchronous", "off")
        db.pragma("journal_mode", "wal")
        db.execute("CREATE TABLE item (sku); INSERT INTO item VALUES (1)")

    def files() -> dict[Path, bytes]:
        return {path: b"" if path.name.endswith("-shm") else path.read_bytes() for path in tmp_path.iterdir()}

    before = files()
    assert read_database(tmp_path / "old.db") == [(1,)]
    assert files() == before
