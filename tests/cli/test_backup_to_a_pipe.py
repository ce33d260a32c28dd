"""`-` in place of a file to write sends the backup to standard output, or is refused."""

import json
import os
import pty
import subprocess
from contextlib import closing

import pytest

from octopii.cli.exit_codes import EXIT_FAILED, EXIT_USAGE
from octopii.machines import KvStateMachine
from octopii.replica.disk.backup_file import verify_file
from octopii.sql import SqliteStateMachine
from octopii.walrus.filesystem import RealFileSystem
from tests.cli.processes import TIMEOUT_SECONDS, invoke, octopii, one_line
from tests.support.processes import OCTOPII


@pytest.fixture
def address(octopii_cluster):
    """That of a node with one key."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    cluster.client.propose("SET colour blue")
    return cluster.addresses[1]


@pytest.fixture
def empty(tmp_path):
    """A directory in which no file may remain."""
    (tmp_path / "empty").mkdir()
    return tmp_path / "empty"


def save_to(descriptor, address, directory):
    """Run `snapshot save -` with this standard output."""
    command = [OCTOPII, "snapshot", "save", "-", "--cluster", address]
    return subprocess.run(
        command, cwd=directory, stdout=descriptor, stderr=subprocess.PIPE, timeout=TIMEOUT_SECONDS, check=False
    )


@pytest.mark.slow
def test_snapshot_save_sends_only_the_backup_into_the_pipe(address, empty, tmp_path):
    """The summary goes to standard error, and the temporary file is deleted."""
    variables = {"TMPDIR": str(empty)}
    ran = octopii("snapshot", "save", "-", "--json", "--cluster", address, cwd=empty, environment=variables)
    assert (ran.returncode, json.loads(ran.stderr)["bytes"], list(empty.iterdir())) == (0, len(ran.stdout), [])
    (tmp_path / "received").write_bytes(ran.stdout)
    with closing(RealFileSystem().open(str(tmp_path / "received"), writable=False)) as received:
        assert verify_file(received).index == json.loads(ran.stderr)["index"]
    assert b"blue" in ran.stdout


@pytest.mark.slow
def test_snapshot_save_fails_if_the_reader_has_gone(address, empty):
    """Other commands take a closed pipe for `head`, and succeed."""
    reader, writer = os.pipe()
    os.close(reader)
    with open(writer, "wb") as pipe:
        ran = save_to(pipe, address, empty)
    assert (ran.returncode, ran.stderr) == (EXIT_FAILED, b"octopii: cannot write to standard output: Broken pipe\n")


@pytest.mark.slow
def test_snapshot_save_refuses_a_terminal(address, empty):
    """Stored bytes could control it."""
    controller, terminal = pty.openpty()
    with open(controller, "rb"), open(terminal, "wb") as output:
        ran = save_to(output, address, empty)
    assert (ran.returncode, b"redirect" in ran.stderr) == (EXIT_USAGE, True)


def test_snapshot_save_writes_a_file_named_with_its_directory(address, empty):
    """`./-` is a file, as in other programs."""
    assert invoke("snapshot", "save", "./-", "--cluster", address, cwd=empty).returncode == 0
    assert [path.name for path in empty.iterdir()] == ["-"]


def test_snapshot_export_refuses_a_dash(empty):
    """It would create a file with that name."""
    ran = invoke("snapshot", "export", ".", "-", cwd=empty)
    assert (ran.returncode, b"standard output" in ran.stderr, list(empty.iterdir())) == (EXIT_USAGE, True, [])


def test_backup_of_the_shell_refuses_a_dash(octopii_cluster, empty):
    """The name that the error offers works."""
    shell = ("sql", "--cluster", octopii_cluster(SqliteStateMachine, nodes=1).addresses[1])
    invoke(*shell, "CREATE TABLE t (n)")
    for line in (".backup -", ".backup '-'"):
        ran = invoke(*shell, line, cwd=empty)
        assert (ran.returncode, "./-" in one_line(ran), list(empty.iterdir())) == (EXIT_USAGE, True, [])
    assert invoke(*shell, ".backup ./-", cwd=empty).returncode == 0
    assert (empty / "-").read_bytes().startswith(b"SQLite format 3")
