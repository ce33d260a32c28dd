"""A state machine that nothing uses any more closes its files, and disturbs nobody by that."""

import copy
import gc
import os
import subprocess
import sys
from contextlib import closing
from pathlib import Path

import pytest

from octopii import sql
from octopii.sql.engine import quick, reads, vfs
from octopii.testing.cluster import LocalCluster
from tests.checks.tidy import ROOT
from tests.sql.long_queries import numbers
from tests.sql.member import Member
from tests.support.descriptors import descriptor_targets
from tests.support.linux import require_linux
from tests.support.waiting import wait_until


def open_files(directory):
    """Return the files below a directory that this process has open, including deleted ones."""
    paths = map(Path, descriptor_targets())
    return [path for path in paths if path.is_relative_to(directory)]


def wait_until_closed(directory):
    """Collect garbage repeatedly: a finalizer frees further objects, and a node's thread may still be ending."""

    def is_closed():
        gc.collect()
        return not open_files(directory)

    wait_until(is_closed, "all files are closed", detail=lambda: open_files(directory))


def create_member(directory):
    """Return a member whose directory outlasts it, as that of a node does."""
    member = Member()
    member.environment.create_scratch_dir = lambda: str(directory)
    member.execute("CREATE TABLE t (a)")
    return member


def read_often(member):
    """Open the connection for reads, and the one that decides which statements are quick."""
    for _ in range(quick.FIRST_RUNS + 1):
        member.read("SELECT a FROM t")


def begin_writing(member):
    member.begin("INSERT INTO t VALUES (zeroblob(100000))")


def begin_snapshot(member):
    return member.state_machine.snapshot()


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """A busy host makes no statement slow."""
    monkeypatch.setattr(reads, "QUICK_SECONDS", 1000.0)


@pytest.mark.parametrize("use", [read_often, begin_writing, Member.restart])
def test_dropped_state_machine_closes_its_files(tmp_path, use):
    """No descriptor remains, whichever connections it has opened."""
    member = create_member(tmp_path)
    use(member)
    assert open_files(tmp_path)
    del member
    wait_until_closed(tmp_path)


def test_dropped_cluster_closes_its_files(tmp_path):
    """Nothing of a stopped node keeps its state machine alive."""
    with LocalCluster(sql.SqliteStateMachine, directory=tmp_path, nodes=1) as cluster:
        with closing(sql.connect(cluster.addresses[1], autocommit=True)) as connection:
            connection.execute("CREATE TABLE t (a)")
            connection.execute("SELECT a FROM t")
        assert any(path.suffix == ".db" for path in open_files(tmp_path))
    del cluster
    wait_until_closed(tmp_path)


@pytest.mark.parametrize("use", [read_often, begin_writing, begin_snapshot])
def test_dropped_state_machine_makes_no_checkpoint(tmp_path, use):
    """The files stay as they are, because the thread that collects garbage must not wait for the disk."""
    member = create_member(tmp_path)
    result = use(member)
    before = {path: path.stat().st_size for path in tmp_path.iterdir()}
    del member
    gc.collect()
    del result
    wait_until_closed(tmp_path)
    assert {path: path.stat().st_size for path in tmp_path.iterdir()} == before


def test_dropped_state_machine_leaves_a_quick_statement_alone(tmp_path, monkeypatch):
    """Its rollback reads a page, which must not count against a statement that runs on the same thread."""
    member = create_member(tmp_path)
    begin_writing(member)
    monkeypatch.setattr(vfs.HOST, "pages_left", 0)
    del member
    wait_until_closed(tmp_path)
    assert vfs.HOST.pages_left == 0


def test_shallow_copy_keeps_the_files_open(tmp_path):
    """It shares the connections of the original."""
    member = create_member(tmp_path)
    member.state_machine = copy.copy(member.state_machine)
    gc.collect()
    assert member.execute("SELECT count(*) FROM t").rows == [(0,)]


FORKING = """
import gc, os, sys
from tests.sql.member import Member

member = Member()
member.environment.create_scratch_dir = lambda: sys.argv[1]
member.execute("CREATE TABLE t (a)")
if not os.fork():
    before = len(os.listdir("/dev/fd"))
    del member
    gc.collect()
    os._exit(before - len(os.listdir("/dev/fd")))
print("closed", os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.slow
def test_forked_process_leaves_the_connection_open(tmp_path):
    """A rollback there would change SQLite's WAL index, which is memory that the parent shares."""
    output = subprocess.check_output([sys.executable, "-c", FORKING, tmp_path], cwd=ROOT, timeout=60)
    assert output == b"closed 0\n"


def test_temporary_file_is_freed_without_the_interpreter_lock(monkeypatch):
    """`os.close` releases that lock, so it has to close the last descriptor. The node's heartbeats go on meanwhile."""
    require_linux("/proc")
    member = Member("CREATE TABLE t (n)")
    close, open_at_close = os.close, []

    def count_temporary():
        return sum("-temporary-" in path.name for path in open_files(member.state_machine.scratch_dir))

    def record(descriptor):
        if "-temporary-" in os.readlink(f"/proc/self/fd/{descriptor}"):
            open_at_close.append(count_temporary())
        close(descriptor)

    monkeypatch.setattr(os, "close", record)
    member.begin(
        f"WITH large AS MATERIALIZED (SELECT zeroblob(100000) AS b FROM {numbers(100)}) "
        "INSERT INTO t SELECT count(b) FROM large"
    )
    assert open_at_close == [1]
    assert not count_temporary()
