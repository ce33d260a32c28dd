"""An archive in object storage is read through outages, and written over a slow uplink."""

import contextlib
import os
import signal
import subprocess
import time

import pytest

from octopii import BlockingClient
from octopii.backup import bucket, outages
from octopii.backup.stores import open_store
from tests.cli.faulty_s3 import URL, faulty_s3
from tests.cli.processes import invoke, one_line
from tests.cli.shop import MACHINE, NAMES, state
from tests.cli.shop_archive import archive as archive
from tests.node.cluster import free_addresses
from tests.support.processes import OCTOPII, Server
from tests.support.waiting import wait_long


@pytest.fixture
def server(archive, monkeypatch):
    monkeypatch.setattr(bucket, "RETRIES", 0)
    monkeypatch.setattr(outages, "FIRST_PAUSE_SECONDS", 0.001)
    with faulty_s3(monkeypatch) as running:
        running.add_directory(archive)
        yield running


@pytest.mark.slow_variants
@pytest.mark.parametrize(
    ("fault", "ending"),
    [(503, ""), (522, ""), (429, ".log"), (500, "snapshot"), ("break", ".log"), ("break", "snapshot")],
)
def test_an_export_waits_for_the_end_of_an_outage_and_says_so(server, tmp_path, fault, ending):
    """The server's text cannot control the terminal."""
    faults = [fault] * 6
    server.fault = lambda _, key: faults.pop() if faults and key.endswith(ending) else None
    ran = invoke("snapshot", "export", URL, tmp_path / "backup", *MACHINE)
    assert (ran.returncode, faults, b"\x1b" in ran.stderr) == (0, [], False), ran.stderr
    assert f"waiting for the archive {URL}: " in ran.stderr.decode()
    assert list(state(tmp_path / "backup")) == NAMES


@pytest.mark.slow
def test_a_download_continues_where_it_broke(server):
    """A large snapshot would never arrive if it had to begin again."""
    server.objects["shop/large"], faults = os.urandom(8 << 20), ["break", 503, "break"]
    store, parts = open_store(URL), []
    store.list("")
    server.fault = lambda *_: faults.pop() if faults else None
    chunks = store.read("large")
    while chunk := outages.patiently(store, lambda: next(chunks, b"")):
        parts.append(chunk)
    assert b"".join(parts) == server.objects["shop/large"]
    assert server.requests[-1][2] >= 3 << 20


def test_a_download_that_makes_progress_needs_no_help(server):
    """The reader of a log file would begin again. Each reply is cut after the same number of bytes."""
    server.objects["shop/large"], server.max_reply_bytes = os.urandom(1 << 20), 300_000
    assert b"".join(open_store(URL).read("large")) == server.objects["shop/large"]


@pytest.mark.slow
@pytest.mark.parametrize("first", ["drop", 503])
def test_dropped_connections_are_waited_for_before_the_first_success(server, monkeypatch, first):
    """An error of the server proves the address. Without one, the wait is short, and ends with the remedy."""
    faults = ["drop"] * 3 + [first]
    server.fault = lambda *_: faults.pop() if faults else None
    assert invoke("history", URL).returncode == 0
    monkeypatch.setattr(bucket, "FIRST_REPLY_SECONDS", 0.0)
    faults += ["drop"] * 3 + [first]
    ran = invoke("history", URL)
    assert (bool(ran.returncode), b"AWS_ENDPOINT_URL" in ran.stderr) == (first == "drop",) * 2


def test_an_outage_without_an_end_is_an_error(server, monkeypatch):
    """It names the cause."""
    monkeypatch.setattr(outages, "OUTAGE_SECONDS", 0.01)
    server.fault = lambda *_: 503
    assert "Status503" in one_line(invoke("history", URL))


@pytest.mark.slow_variants
@pytest.mark.parametrize(("status", "ending"), [(403, ""), (404, ""), (400, ""), (403, ".log"), (404, "snapshot")])
def test_a_wrong_key_or_bucket_is_no_reason_to_wait(server, monkeypatch, status, ending):
    """The same holds for a file that the key may not read."""
    monkeypatch.setattr(outages, "OUTAGE_SECONDS", 0.01)
    server.fault = lambda _, key: status if key.endswith(ending) else None
    ran = invoke("history", URL)
    assert (f"Status{status}" in one_line(ran), b"waiting" in ran.stderr) == (True, False)


def test_only_an_address_that_has_replied_is_waited_for(server, monkeypatch):
    """Any other may be wrong."""
    store = open_store(URL)
    store.list("")
    server.shutdown()
    server.server_close()
    with pytest.raises(outages.Outage, match="Connection refused"):
        store.list("")
    monkeypatch.setattr(outages, "OUTAGE_SECONDS", 0.01)
    monkeypatch.setenv("AWS_ENDPOINT_URL", f"http://{free_addresses(1)[0]}")
    ran = invoke("history", URL)
    assert ("Connection refused" in one_line(ran), b"waiting" in ran.stderr) == (True, False)


@pytest.mark.integration
def test_ctrl_c_ends_the_wait_for_log_files(server):
    """Threads download them."""
    server.fault = lambda _, key: 503 if key.endswith(".log") else None
    with subprocess.Popen([OCTOPII, "history", URL], stderr=subprocess.PIPE) as process:
        try:
            assert any(b"waiting for the archive" in line for line in process.stderr)
            process.send_signal(signal.SIGINT)
            assert process.wait(40) == 130
        finally:
            process.kill()


@pytest.mark.slow_variants
@pytest.mark.parametrize("size", [2 << 20, 11 << 20])
def test_a_large_upload_gets_more_time_than_a_small_one(server, monkeypatch, size):
    """The timeout of obstore runs while it sends. The larger size is uploaded in parts."""
    monkeypatch.setattr(bucket, "TIMEOUT_SECONDS", 0.05)
    store, data, server.upload_seconds = open_store(URL), os.urandom(size), 0.1
    store.write("large", [data], size)
    assert server.objects["shop/large"] == data
    server.upload_seconds = 30.0
    with pytest.raises(OSError, match="timed out"):
        store.write("small", [b"x"], 1)


@pytest.mark.parametrize(
    "seconds", [0.3, pytest.param(60.0, marks=[pytest.mark.integration, pytest.mark.timeout(300)])]
)
def test_an_upload_in_parts_survives_an_outage(server, monkeypatch, seconds):
    """Otherwise a large snapshot would have to begin again."""
    monkeypatch.setattr(bucket, "PART_BYTES", 1000)
    store, data = open_store(URL), os.urandom(3000)
    end = time.monotonic() + seconds
    server.fault = lambda method, _: 503 if method == "PUT" and time.monotonic() < end else None
    store.write("large", [data], len(data))
    assert server.objects["shop/large"] == data


def test_an_upload_in_one_request_reports_an_outage_at_once(server):
    """The node repeats such an upload itself, and its warning has the cause meanwhile."""
    faults = [503]
    server.fault = lambda *_: faults.pop() if faults else None
    with pytest.raises(outages.Outage, match="Status503"):
        open_store(URL).write("large", [bytes(2 << 20)], 2 << 20)


@pytest.mark.integration
def test_a_node_warns_and_stops_while_a_part_is_repeated(server, tmp_path):
    """Neither waits for the end of the retries."""
    (address,) = free_addresses(1)
    arguments = ["--members", address, "--data-dir", tmp_path / "node"]
    with contextlib.closing(Server(arguments, tmp_path / "log")) as node:  # an empty node would wait for the store
        node.start()
        with BlockingClient(address, timeout=60.0) as client:
            client.read_index()
    server.fault = lambda *_: 403  # until the state is large
    with contextlib.closing(Server([*arguments, "--archive", "s3://bucket/large"], tmp_path / "log")) as node:
        node.start()
        with BlockingClient(address, timeout=60.0) as client:
            for number in range(20):
                client.propose(b"SET key-%d %s" % (number, b"x" * 500_000))
            server.fault = lambda method, _: 503 if method == "PUT" else None
            wait_long(lambda: any(method == "POST" for method, *_ in server.requests))
            wait_long(lambda: "s behind" in client.node_status()["warnings"].get("archive", ""))
        assert node.end() == 0
        assert "may lack entries" in node.log


def test_a_redirect_is_reported_as_a_wrong_region(server):
    """S3 replies with 301 and no location. That is no reason to wait."""
    server.fault = lambda *_: 301
    error = one_line(invoke("history", URL))
    assert "AWS_REGION" in error
    assert "never replied" not in error


@pytest.mark.slow_variants
@pytest.mark.parametrize("name", ["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION"])
@pytest.mark.parametrize("ending", ["\n", "\r"])
def test_a_key_with_a_newline_is_refused_until_that_is_removed(server, monkeypatch, name, ending):
    """The error has the name of the variable, but not its value."""
    monkeypatch.setenv(name, f"hunter2{ending}")
    with pytest.raises(OSError, match=f"{name} contains a newline") as refusal:
        open_store(URL).list("")
    assert "hunter2" not in str(refusal.value)
    monkeypatch.setenv(name, "hunter2")
    assert open_store(URL).list("")
