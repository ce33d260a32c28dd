"""A long report lets SQLite's log grow. The reads of a class must not wait for that report."""

from concurrent.futures import ThreadPoolExecutor

from octopii import command, query, sql
from octopii.machine_api.background import begin_query
from octopii.sql.engine import wal_limit
from octopii.sql.messages import Read, Statement, encode
from tests.sql.long_queries import ENDLESS, numbers
from tests.support.waiting import wait_until


class Files(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE file (data BLOB)",)

    @command
    def store(self, size: int) -> None:
        self.db.execute("INSERT INTO file VALUES (zeroblob(?))", (size,))

    @query
    def slow_count(self) -> int:
        return self.db.execute(f"SELECT count(*) FROM file, {numbers(20_000)}").fetchone()[0]


def test_slow_statement_of_a_plain_query_does_not_wait_for_a_report(monkeypatch):
    """It runs on the apply thread, where all commands would wait with it."""
    monkeypatch.setattr(wal_limit, "MAX_WAL_GROWTH_BYTES", 100_000)
    files = Files()
    report = begin_query(files)(encode(Read(Statement(ENDLESS))))
    with ThreadPoolExecutor() as pool:
        try:
            pool.submit(report.run, has_deadline=True)
            wait_until(lambda: report._watch.statement)
            files.store(200_000)
            assert pool.submit(files.slow_count).result(10) == 20_000
        finally:
            report.interrupt("the test has ended")
