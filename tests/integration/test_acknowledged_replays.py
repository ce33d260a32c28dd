"""Receipts also bind a replay: after a crash, in an export, in a restore, and with `--skip-entry`. Not so in `dev`."""

import contextlib
import datetime
import json
import os
import re
import shutil
import signal
from pathlib import Path

import pytest

from octopii import ApplyFailed, BlockingClient, OctopiiError, sql
from octopii.replica.archiving import uploader
from tests.cli.dev_process import Dev
from tests.cli.processes import octopii
from tests.integration import till
from tests.integration.till import Till
from tests.integration.tills import Tills, open_tills
from tests.support.processes import TIMEOUT_SECONDS
from tests.support.waiting import wait_long

pytestmark = [pytest.mark.integration, pytest.mark.timeout(400)]


@pytest.fixture
def single(tmp_path):
    """A single node whose log has one sale, and its receipt."""
    with open_tills(tmp_path, 1) as tills:
        assert tills.call(Till.sell) == 100
        tills.wait_for_archive()
        yield tills


@pytest.fixture
def halted(single):
    """That node has been killed, and has halted with another price."""
    single.kill()
    single.start([1], 90)
    assert "acknowledged" in single.wait_for_halt(1)
    return single


def export(tills, source, price, *options):
    """Return the sales in an export, or the error."""
    file = tills.directory / "exported"
    file.unlink(missing_ok=True)
    ran = tills.replay(price, "snapshot", "export", source, file, *options)
    if ran.returncode:
        assert not file.exists()
        return ran.stderr.decode()
    return json.loads(tills.replay(price, "state", file).stdout)["sales"]


def assert_survives_a_crash(tills, sales, *options):
    assert tills.call(Till.sell) == 90
    tills.wait_for_archive()
    tills.kill()
    assert export(tills, tills.archive, 90) == [*sales, 90]
    tills.serve([1], 90, *options)
    tills.assert_all_have([*sales, 90])


def test_a_single_node_goes_back_and_then_makes_the_change(halted):
    """That keeps the result."""
    halted.serve([1], 100)
    halted.serve([1], 90, "--program", "price-90")
    assert_survives_a_crash(halted, [100], "--program", "price-90")


def test_a_single_node_accepts_the_replay_once(halted):
    """That replaces the result."""
    halted.serve([1], 90, "--accept-replay")
    assert_survives_a_crash(halted, [90])


def test_a_leftover_index_to_skip_leaves_the_check_on(single):
    """The entry is in the snapshot, or does not exist yet."""
    index = single.status(1)["snapshot"]["index"]
    options = ["--skip-entry", index, "--skip-entry", 9999]
    single.kill()
    for source in ("node-1", single.archive):
        assert "acknowledged" in export(single, source, 90, *options)
    single.start([1], 90, *options)
    assert "acknowledged" in single.wait_for_halt(1)


def test_a_skipped_entry_leaves_the_check_of_earlier_entries_on(single):
    """With the same price, the node and an export continue after that entry."""
    with single.client() as client, pytest.raises(OctopiiError):
        client.call(Till.jam)
    single.wait_for_halt(1)
    skip = ["--skip-entry", single.status(1)["halted_at"]]
    single.kill()
    assert "acknowledged" in export(single, "node-1", 90, *skip)
    single.start([1], 90, *skip)
    assert "acknowledged" in single.wait_for_halt(1)
    single.serve([1], 100, *skip)
    assert single.call(Till.sell) == 100
    single.wait_for_archive()
    assert export(single, single.archive, 100, *skip) == [100, 100]


def test_an_export_can_skip_an_acknowledged_command(single):
    """The later receipts cannot match, and do not count."""
    single.call(Till.sell)
    single.wait_for_archive()
    single.kill()
    history = octopii("history", single.archive).stdout.decode()
    index = re.search(r"^\s*(\d+) .*sell", history, re.MULTILINE)[1]
    assert export(single, single.archive, 100, "--skip-entry", index) == [100]


@pytest.mark.parametrize("source", ["node-1", "archive"])
def test_an_export_with_another_price_needs_accept_replay(single, source):
    """The refusal names the option, and leaves no file."""
    single.kill()
    assert "--accept-replay" in export(single, source, 90)
    assert export(single, source, 90, "--accept-replay") == [90]


@pytest.fixture
def repriced(single):
    """That node has been restarted cleanly with another price, has sold again, and was lost before it had settled."""
    single.serve([1], 90)
    single.call(Till.sell)
    single.wait_for_archive()
    single.kill()
    return single


def test_a_refused_archive_names_the_data_directory(repriced):
    """The node has a snapshot from between the two prices."""
    assert "export a node's data directory" in export(repriced, repriced.archive, 90)
    assert export(repriced, "node-1", 90) == [100, 90]


def test_a_refused_archive_names_the_last_state_that_it_can_export(repriced):
    """The earlier price gives all that was sold before the restart."""
    index = re.search(r"--until (\d+)", export(repriced, repriced.archive, 100))[1]
    assert export(repriced, repriced.archive, 100, "--until", index) == [100]


def test_a_refused_archive_exports_when_no_snapshot_is_due(repriced):
    """The operator starts the node again, and watches the status as the refusal says."""
    note = "a snapshot is due"
    assert note in export(repriced, repriced.archive, 90)
    repriced.serve([1], 90)
    repriced.wait_for_archive()
    assert note in repriced.run("status").stdout.decode()
    wait_long(
        lambda: not repriced.status(1)["archive"]["snapshot_due"], seconds=uploader.SETTLE_SECONDS + TIMEOUT_SECONDS
    )
    assert note not in repriced.run("status").stdout.decode()
    assert export(repriced, repriced.archive, 90) == [100, 90]


def test_an_export_ends_at_a_time_between_receipts(single):
    """The receipt of a later sale does not count."""
    time = datetime.datetime.now(datetime.UTC).isoformat()
    single.wait_for_archive()
    single.call(Till.sell)
    single.wait_for_archive()
    single.kill()
    for source in ("node-1", single.archive):
        assert export(single, source, 100, "--until", time) == [100]
    assert "acknowledged" in export(single, single.archive, 90, "--until", time)


@pytest.fixture
def unchecked(tmp_path):
    """A lost node whose archive has two sales, and no receipts."""
    with open_tills(tmp_path, 1, settings='result_checks = "majority"') as tills:
        assert [tills.call(Till.sell), tills.call(Till.sell)] == [100, 100]
        tills.wait_for_archive()
        tills.kill()
        yield tills


def test_a_restore_without_receipts_warns_of_commands_that_fail_on_its_host(unchecked, tmp_path):
    """As the warning says, a new restore on the repaired host has the sales."""
    with Tills(tmp_path / "restored", 1) as restored:
        restored.serve([1], "unknown", "--restore", unchecked.archive)
        warning = r"warning: 2 replayed commands without a receipt .* sell\(\) raised ValueError: .*'unknown'"
        assert re.search(warning, restored.servers[1].log)
        restored.stop([1])
        shutil.rmtree(restored.directory / "node-1")
        shutil.rmtree(restored.archive, ignore_errors=True)
        restored.serve([1], 100, "--restore", unchecked.archive)
        assert "without a receipt" not in restored.servers[1].log
        restored.assert_all_have([100, 100])


def test_an_export_does_not_warn_of_a_failure_that_a_receipt_confirms(single):
    """The caller has got the same exception."""
    single.serve([1], "unknown", "--program", "broken")
    with pytest.raises(ApplyFailed):
        single.call(Till.sell)
    single.wait_for_archive()
    single.kill()
    ran = single.replay("unknown", "snapshot", "export", "node-1", "exported")
    assert ran.returncode == 0, ran.stderr
    assert b"without a receipt" not in ran.stderr


def test_a_restore_of_other_rows_needs_accept_replay(tmp_path):
    """No result shows the price. The refusal leaves a directory that the next attempt can use."""
    with open_tills(tmp_path, 1, machine="till:SqlTill") as tills, tills.client() as client:
        db = sql.connect(client, autocommit=True)
        db.execute("CREATE TABLE sale (price)")
        db.execute("INSERT INTO sale VALUES (price())")
        tills.wait_for_archive()
    with Tills(tmp_path / "restored", 1, machine=tills.machine) as restored:
        refusing = restored.spawn(1, 90, "--restore", tills.archive)
        assert refusing.process.wait(TIMEOUT_SECONDS) != 0
        refusing.close()
        assert "--accept-replay" in refusing.log
        restored.serve([1], 90, "--restore", tills.archive, "--accept-replay")
        with restored.client() as client:
            assert sql.connect(client, autocommit=True).execute("SELECT price FROM sale").fetchall() == [(90,)]


@pytest.mark.parametrize(
    "price",
    ['int(os.environ["PRICE"])', 'int(pathlib.Path("price").read_text())', "uuid.uuid4().time_low"],
    ids=["variable", "file", "random"],
)
def test_dev_serves_after_a_crash_whatever_the_replay_computes(tmp_path, monkeypatch, price):
    """It has all earlier sales after each of two crashes, and says that they may have changed."""
    source = Path(till.__file__).read_text().replace("import os", "import os, pathlib, uuid")
    (tmp_path / "till.py").write_text(source.replace('int(os.environ["PRICE"])', price))
    for count, value in enumerate(("100", "90", "80"), 1):
        monkeypatch.setenv("PRICE", value)
        (tmp_path / "price").write_text(value)
        with contextlib.closing(Dev(tmp_path, "--state-machine", "till:Till")) as dev:
            dev.expect("listens on")
            with BlockingClient(dev.bind, timeout=TIMEOUT_SECONDS) as client:
                assert len(client.call(Till.listed)) == count - 1  # waits while the node restarts
                wait_long(lambda: client.node_status()["deploy"]["state"] == "active")
                client.force_snapshot()
                client.call(Till.sell)
                client.kv.put("next", b"entry")  # carries the receipt
                assert len(client.call(Till.listed)) == count
            if count == 2:  # the snapshot after an accepted replay may include the next sale
                dev.expect("may have had another effect")
            kill_node(dev)


def kill_node(dev):
    """Kill the process group of the only child, which leaves the node no time for a snapshot."""
    pid = dev.process.pid
    os.killpg(int(Path(f"/proc/{pid}/task/{pid}/children").read_text()), signal.SIGKILL)
