"""A class with tables in real processes: its archive, a replay with other results, and another apsw."""

import contextlib
import shutil
from pathlib import Path

import pytest

from octopii import ApplyFailed, CommandError, OctopiiError, sql
from octopii.backup.records import last_record
from octopii.replica.disk.checkpoint import decode_checkpoint
from octopii.walrus.inspect import ReadOnlyLog
from tests.cli.shop import history
from tests.integration.rollouts import other_sqlite, wait_for
from tests.integration.tills import open_tills
from tests.sql.tables import depot
from tests.sql.tables.deliveries import check_contents, job_keys
from tests.sql.tables.depot import FAILURES, VISIT, Depot
from tests.support.waiting import wait_long

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]


def open_depots(directory, size, settings="compact_interval = 0.2", **options):
    """Return `open_tills` for a depot whose release is the price, which is no part of its program."""
    source = Path(depot.__file__).read_text(encoding="utf-8")
    source = source.replace("\nRELEASE = 0\n", "\nimport os\nRELEASE = int(os.environ['PRICE'])\n")
    (directory / "depot.py").write_text(source, encoding="utf-8")
    return open_tills(directory, size, machine="depot:Depot", settings=settings, **options)


def deliver(depots, name, node=1):
    """Store two parcels among some that fail, let an SQL client write, and return the two."""
    with depots.client(node) as client:
        for failure in FAILURES:
            with pytest.raises((CommandError, ApplyFailed)):
                client.call(Depot.store, f"{name} in vain", failure)
        parcels = client.call(Depot.store_each, {f"{name} 1": "", f"{name} 2": "raise", f"{name} 3": ""})
        with contextlib.closing(sql.connect(client, autocommit=True)) as db:
            db.execute(VISIT, (name,))
    return parcels


def contents_at(depots, node=1):
    """Return what a node has itself, after checking that its fields, rows and jobs agree."""
    with depots.client(node) as client:
        wait_for(lambda: client.call(Depot.contents).due, {})  # then no further compaction changes anything
        contents = client.call(Depot.contents)
        assert sorted(job.key for job in client.jobs.list()) == job_keys(contents)
    check_contents(contents)
    return contents


def restore(depots, source, price=100):
    """Replace the single node by a new cluster."""
    depots.kill()
    shutil.rmtree(depots.directory / "node-1")
    if source != depots.archive:
        shutil.rmtree(depots.archive)
    depots.serve([1], price, "--restore", source)


def test_archive_restores_the_newest_state_and_an_earlier_one(tmp_path):
    """Both are replayed from the log, with the same random numbers and dates, and with the rows of compactions."""
    with open_depots(tmp_path, 1) as depots:
        deliver(depots, "first")
        earlier = contents_at(depots)
        until = depots.status(1)["applied_index"]
        deliver(depots, "second")
        newest = contents_at(depots)
        depots.wait_for_archive()
        export = depots.replay(100, "snapshot", "export", depots.archive, tmp_path / "earlier", f"--until={until}")
        assert export.returncode == 0, export.stderr

        restore(depots, depots.archive)
        assert contents_at(depots) == newest
        restore(depots, tmp_path / "earlier")
        assert contents_at(depots) == earlier


@pytest.mark.parametrize("size", [1, 3])
def test_accepted_replay_changes_fields_and_rows_together(tmp_path, size):
    """Without the option, the nodes halt. With it, only the release in each parcel differs, also after a crash."""
    with open_depots(tmp_path, size) as depots:
        told = deliver(depots, "first")
        depots.wait_for_archive()
        depots.kill()
        depots.start(depots.addresses, 90)
        assert "acknowledged" in depots.wait_for_halt(1)

        depots.serve(depots.addresses, 90, "--accept-replay")
        parcels = [(key, name, 90, luck, at) for key, name, _, luck, at in told] + deliver(depots, "second")
        depots.wait_for_archive()
        depots.kill()
        depots.serve(depots.addresses, 90)
        for node in depots.addresses:
            assert list(contents_at(depots, node).parcels.values()) == parcels


def test_member_with_another_apsw_stands_by_until_a_majority_has_it(tmp_path):
    """Another SQLite may give other results, so it is a deploy. Parcels are stored at each step."""
    with open_depots(tmp_path, 3, variables={"PYTHONPATH": other_sqlite()}) as depots:
        parcels = deliver(depots, "before")
        depots.variables = {}
        depots.serve([3], 100)
        deploy = depots.status(3)["deploy"]
        assert deploy["state"] == "standby"
        assert "sqlite3.51" in deploy["active_program"]
        parcels += deliver(depots, "beside a standby")
        for node in (2, 1):
            depots.serve([node], 100)
            parcels += deliver(depots, f"after node {node}", 3)
        for node in depots.addresses:
            wait_for(lambda node=node: depots.status(node)["deploy"]["state"], "active")
            assert list(contents_at(depots, node).parcels.values()) == parcels


def wait_for_checkpoint(depots):
    """Wait until node 1 has saved the digests of its state. Without them, it cannot check a replay by other code."""
    with depots.client() as client:
        client.call(Depot.store_each, {})  # so that no compaction is last, which the history would not list
    last_command = history(depots.directory / "node-1")[-1]["index"]

    def is_saved():
        with contextlib.suppress(OSError, OctopiiError), ReadOnlyLog(str(depots.directory / "node-1")) as log:
            return last_record(log, "checkpoint", decode_checkpoint).digests.index >= last_command

    wait_long(is_saved)


def test_log_of_another_apsw_is_replayed_with_the_same_rows(tmp_path):
    """The node was killed, so no snapshot has these commands."""
    settings = "compact_interval = 3600"  # or a compaction could come between the checkpoint and the kill
    with open_depots(tmp_path, 1, settings, variables={"PYTHONPATH": other_sqlite()}) as depots:
        deliver(depots, "before")
        with depots.client() as client:
            while client.call(Depot.contents).due:  # one compaction in five fails, and the next would come in an hour
                client.compact()
        before = contents_at(depots)
        wait_for_checkpoint(depots)
        depots.kill()
        depots.variables = {}
        depots.serve([1], 100)
        assert contents_at(depots) == before
