"""A large commit leaves the copying of SQLite's log to another thread."""

import os

import pytest

from octopii.sql.engine import checkpoints
from tests.sql.member import Member

LARGE = "INSERT INTO t VALUES (zeroblob(1000000))"


@pytest.fixture
def member(monkeypatch: pytest.MonkeyPatch) -> Member:
    """Copies at most 100 pages within a commit."""
    for name, value in (("CHECKPOINT_PAGES", 10), ("MAX_QUICK_PAGES", 100), ("PAUSE_SECONDS", 0)):
        monkeypatch.setattr(checkpoints, name, value)
    return Member("CREATE TABLE t (x)")


def size(member: Member, suffix: str = "") -> int:
    """Return the bytes of the database, or of a file beside it."""
    return os.path.getsize(member.state_machine._octopii_file.path + suffix)


def test_a_commit_copies_only_few_pages(member: Member, monkeypatch: pytest.MonkeyPatch) -> None:
    """Also a small one that follows a large one."""
    monkeypatch.setattr(checkpoints.Checkpoints, "_copy", lambda _self: None)
    member.execute("INSERT INTO t VALUES (zeroblob(100000))")
    before = size(member)
    assert before > 100_000
    for sql in (*[LARGE] * 5, "INSERT INTO t VALUES (0)"):
        member.execute(sql)
    assert size(member) == before


def test_the_log_starts_again_after_its_thread(member: Member) -> None:
    """So it does not grow with each large commit."""
    for count in range(1, 4):
        member.execute(LARGE)
        member.state_machine._octopii_file.writer._checkpoints._thread.join()
        assert size(member) > count * 1_000_000
        assert size(member, "-wal") < 1_200_000
    assert member.restored().read("SELECT sum(length(x)) FROM t").rows == [(3_000_000,)]
