"""A state machine that nothing uses any more closes its files, and disturbs nobody by that."""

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
from tests.sql.member import Member


def open_files(directory):
    """Return the files below a directory that this process has open, including deleted ones."""
    paths = [Path(os.path.realpath(entry)) for entry in os.scandir("/proc/self/fd")]
    return [path for path in paths if path.is_relative_to(directory)]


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


@pytest.fixture(autouse=True)
def patient(monkeypatch):
    """A busy host makes no statement slow."""
    monkeypatch.setattr(reads, "QUICK_SECONDS", 1000.0)


@pytest.mark.parametrize("use", [read_often, begin_writing, Member.restart])
def test_dropped_state_machine_closes_its_files(tmp_path, use):
    """A test suite creates thousands of them in one process."""
    member = create_member(tmp_path)
    use(member)
    assert open_files(tmp_path)
    del member
    gc.collect()
    gc.collect()
    assert open_files(tmp_path) == []


def test_dropped_cluster_closes_its_files(tmp_path):
    """Nothing of a stopped node keeps its state machine alive."""
    with LocalCluster(sql.SqliteStateMachine, directory=tmp_path, nodes=1) as cluster:
        with closing(sql.connect(cluster.addresses[1], autocommit=True)) as connection:
            connection.execute("CREATE TABLE t (a)")
            connection.execute("SELECT a FROM t")
        assert any(path.suffix == ".db" for path in open_files(tmp_path))
    del cluster
    gc.collect()
    gc.collect()
    assert open_files(tmp_path) == []


@pytest.mark.parametrize("use", [read_often, begin_writing])
def test_dropped_state_machine_makes_no_checkpoint(tmp_path, use):
    """The garbage collector may run on the thread of another node, which must not wait for the disk."""
    member = create_member(tmp_path)
    use(member)
    before = {path: path.stat().st_size for path in tmp_path.iterdir()}
    del member
    gc.collect()
    assert {path: path.stat().st_size for path in tmp_path.iterdir()} == before


def test_dropped_state_machine_leaves_a_quick_statement_alone(tmp_path, monkeypatch):
    """Its rollback reads a page, which must not count against a statement that runs on the same thread."""
    member = create_member(tmp_path)
    begin_writing(member)
    monkeypatch.setattr(vfs.HOST, "pages_left", 0)
    del member
    gc.collect()
    assert vfs.HOST.pages_left == 0


FORKING = """
import gc, os, sys
from tests.sql.member import Member

member = Member()
member.environment.create_scratch_dir = lambda: sys.argv[1]
member.execute("CREATE TABLE t (a)")
if not os.fork():
    before = len(os.listdir("/proc/self/fd"))
    del member
    gc.collect()
    os._exit(before - len(os.listdir("/proc/self/fd")))
print("closed", os.waitstatus_to_exitcode(os.wait()[1]))
"""


@pytest.mark.slow
def test_forked_process_leaves_the_connection_open(tmp_path):
    """A rollback there would change the index of SQLite's log, which is memory that the parent shares."""
    output = subprocess.check_output(
        [sys.executable, "-c", FORKING, tmp_path], cwd=Path(__file__).parents[2], timeout=60
    )
    assert output == b"closed 0\n"
