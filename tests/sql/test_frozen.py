"""A snapshot has the database of one moment, whether it reads the file in place or copies it first."""

from contextlib import closing
from pathlib import Path

import apsw
import pytest

from octopii.machine_api.snapshot_options import MAY_CHANGE_CODE
from octopii.sql import SqliteStateMachine
from octopii.sql.engine import checkpoints, frozen
from octopii.sql.messages import Execute, Read, Result, Statement, encode
from octopii.testing import ManualClock

FILL = "WITH n(i) AS (SELECT 1 UNION ALL SELECT i + 1 FROM n LIMIT 1500) INSERT INTO t SELECT 1, zeroblob(3000) FROM n"


def execute(machine, sql):
    machine.apply(encode(Execute([Statement(sql)])))


@pytest.fixture
def stopping():
    machine = SqliteStateMachine()
    machine.use_clock(ManualClock())
    execute(machine, "CREATE TABLE t (mark, body)")
    execute(machine, FILL)
    execute(machine, "DELETE FROM t WHERE rowid <= 100")
    with MAY_CHANGE_CODE.given(machine.clock.octopii_environment, True):
        yield machine


def has_marks(snapshot, total):
    restored = SqliteStateMachine()
    restored.use_clock(ManualClock())
    restored.restore(memoryview(snapshot))
    found = restored.query(encode(Read(Statement("SELECT sum(mark) AS n FROM t"))))
    return found == encode(Result([("n", None)], [(total,)]))


def test_snapshot_at_a_stop_makes_no_second_file(stopping):
    """A few free pages do not prevent that."""
    counts = {len(list(Path(stopping.scratch_dir).glob("*.db"))) for _ in stopping.snapshot()()}
    assert counts == {1}


def test_snapshot_at_a_stop_has_no_free_pages(stopping):
    """They would have deleted rows in them. The header counts them."""
    assert b"".join(stopping.snapshot()())[36:40] == bytes(4)


@pytest.mark.slow
def test_snapshot_in_place_leaves_out_later_commits(stopping):
    """No checkpoint changes the file while it is read."""
    chunks = []
    for chunk in stopping.snapshot()():
        execute(stopping, "UPDATE t SET mark = mark + 1")  # enough pages for a checkpoint
        chunks.append(chunk)
    assert has_marks(b"".join(chunks), 1400)


@pytest.mark.slow
def test_snapshot_has_the_commits_that_an_older_read_keeps_out_of_the_file(stopping):
    """It then falls back on a copy."""
    list(stopping.snapshot()())
    [path] = Path(stopping.scratch_dir).glob("*.db")
    with closing(apsw.Connection(str(path))) as reader:
        reader.execute("BEGIN; SELECT count(*) FROM t").fetchall()
        execute(stopping, "UPDATE t SET mark = 2")
        assert has_marks(b"".join(stopping.snapshot()()), 2800)


@pytest.fixture
def running():
    machine = SqliteStateMachine()
    machine.use_clock(ManualClock())
    execute(machine, "CREATE TABLE t (mark, body)")
    execute(machine, FILL)
    return machine


def scratch_bytes(machine):
    return sum(path.stat().st_size for path in Path(machine.scratch_dir).iterdir())


def test_a_routine_snapshot_and_its_copy_take_the_space_of_one(running):
    """The copy shrinks by each chunk that the snapshot gets."""
    chunks = running.snapshot()()
    before, written, used = scratch_bytes(running), 0, []
    for chunk in chunks:
        written += len(chunk)
        used.append(scratch_bytes(running) - before + written)
    assert max(used) == written
    assert scratch_bytes(running) == before


def test_a_routine_snapshot_leaves_out_the_commits_during_its_copy(running):
    """No checkpoint changes the file while it is copied. Each step is reported, so that a backup goes on waiting."""
    steps = []

    def on_step():
        if len(steps) < 2:
            steps.append(execute(running, "UPDATE t SET mark = mark + 1"))  # enough pages for a checkpoint

    running.clock.octopii_environment.on_snapshot_step = on_step
    assert has_marks(b"".join(running.snapshot()()), 1500)
    assert len(steps) == 2


def test_a_routine_snapshot_leaves_a_long_log_to_the_other_thread(running, monkeypatch):
    """Commands would wait for that checkpoint."""
    monkeypatch.setattr(checkpoints, "MAX_QUICK_PAGES", 10)
    execute(running, "UPDATE t SET mark = 2 WHERE rowid <= 100")
    [path] = Path(running.scratch_dir).glob("*.db")
    before = path.read_bytes()
    chunks = running.snapshot()()
    assert path.read_bytes() == before
    assert has_marks(b"".join(chunks), 1600)


def test_a_routine_snapshot_has_the_same_bytes_however_it_was_copied(running, monkeypatch):
    """The simulator compares those of the members, of which one may have been restored."""
    execute(running, "CREATE INDEX by_mark ON t (mark)")
    execute(running, "UPDATE t SET mark = 2 WHERE rowid <= 100")
    with monkeypatch.context() as patch:
        patch.setattr(checkpoints, "MAX_QUICK_PAGES", 10)
        by_pages = b"".join(running.snapshot()())
    restored = SqliteStateMachine()
    restored.use_clock(ManualClock())
    restored.restore(memoryview(by_pages))
    for machine in (running, restored):
        copied = b"".join(machine.snapshot()())
        assert copied[:100].hex(" ", 4) == by_pages[:100].hex(" ", 4)  # the header first, for a readable difference
        assert copied == by_pages


def test_a_routine_snapshot_frees_the_log_of_a_huge_transaction(running, monkeypatch):
    """No later commit has to come for that."""
    monkeypatch.setattr(frozen, "WAL_FILE_BYTES", 1 << 20)
    [log] = Path(running.scratch_dir).glob("*-wal")
    assert log.stat().st_size > frozen.WAL_FILE_BYTES
    assert has_marks(b"".join(running.snapshot()()), 1500)
    assert log.stat().st_size == 0
