"""A log with SQL writes near their budget is replayed with another apsw."""

import contextlib

import pytest

from octopii import sql
from tests.integration.rollouts import other_sqlite
from tests.integration.tills import Tills
from tests.sql.long_queries import numbers

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]

PRICE = 100
PROGRAM = """
from octopii.sql import SqliteStateMachine
from octopii.sql.engine import budget

budget.MAX_WIDE_CHECKS = 10  # seconds of work would cause a snapshot, which leaves nothing to replay
"""
SCHEMA = f"""
    CREATE TABLE users (id INTEGER PRIMARY KEY);
    CREATE TABLE orders (user INTEGER);
    CREATE INDEX by_user ON orders (user);
    CREATE TABLE reports (last, n);
    INSERT INTO users SELECT n FROM {numbers(14_000)};
    INSERT INTO orders SELECT id FROM users WHERE id < 100;
"""
REPORT = "INSERT INTO reports SELECT ?1, count(*) FROM users WHERE id <= ?1 AND id NOT IN (SELECT user FROM orders)"


def connect(tills):
    return contextlib.closing(sql.connect(tills.cluster, autocommit=True, timeout=60))


@pytest.mark.parametrize("size", [1, 3])
def test_halted_replay_advises_the_earlier_apsw_which_keeps_all_writes(tmp_path, size):
    """So does an export. The two versions of SQLite need a different number of steps for `NOT IN`."""
    earlier = {"PYTHONPATH": other_sqlite()}
    settings = "rolling_deploys = false" if size > 1 else ""  # or the nodes would stand by, and replay nothing
    (tmp_path / "app.py").write_text(PROGRAM)
    with Tills(tmp_path, size, machine="app:SqliteStateMachine", settings=settings) as tills:
        tills.variables = earlier
        tills.serve(tills.addresses, PRICE)
        tills.wait_for_archive()
        with connect(tills) as db:
            db.executescript(SCHEMA)
            for last in range(10_000, 14_000, 500):
                db.execute(REPORT, [last])
            written = db.execute("SELECT * FROM reports").fetchall()
        tills.wait_for_archive()
        tills.kill()

        tills.variables = {}
        export = tills.replay(PRICE, "snapshot", "export", tills.archive, tmp_path / "exported")
        tills.start(tills.addresses, PRICE)
        tills.wait_for_halt(1)
        for message in (tills.status(1)["warnings"]["apply"], export.stderr.decode()):
            assert message.index("go back to the earlier apsw") < message.index("--accept-replay can lose such writes")
            assert message.index("--accept-replay") == message.index("--accept-replay can lose")

        tills.stop(tills.addresses)
        for variables in (earlier, {}):  # each start follows a clean stop
            tills.variables = variables
            tills.serve(tills.addresses, PRICE)
            with connect(tills) as db:
                assert db.execute("SELECT * FROM reports").fetchall() == written
