"""Backup and restore with the real executable: a saved snapshot is complete, and becomes a new cluster."""

import contextlib
import json
import subprocess
import sys
from pathlib import Path

import pytest

from tests.cli.processes import invoke, octopii, one_line
from tests.node.cluster import free_addresses
from tests.support.processes import Server, Servers, running_cluster
from tests.support.sampling import sample

pytestmark = pytest.mark.integration

VALUE = b"x" * 900_000  # several parts


@pytest.fixture(scope="module")
def saved(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """Return a snapshot that was saved from a cluster of three, which has been stopped."""
    directory = tmp_path_factory.mktemp("old")
    with running_cluster(directory) as servers:
        assert invoke("propose", "--cluster", servers.cluster, "SET colour green").stdout == b"OK"
        assert invoke("propose", "--cluster", servers.cluster, "-", data=b"SET big " + VALUE).stdout == b"OK"
        ran = invoke("snapshot", "save", "--cluster", servers.cluster, directory / "saved")
        assert ran.returncode == 0, ran.stderr
        again = invoke("snapshot", "save", "--cluster", servers.cluster, directory / "saved")
        assert (again.returncode, "already exists" in one_line(again)) == (2, True)
        servers.agree()  # tests export node 2, which a majority can do without
    assert [path.name for path in directory.glob("saved*")] == ["saved"]
    return directory / "saved"


def test_a_snapshot_becomes_a_new_cluster(saved: Path, tmp_path: Path) -> None:
    """Three empty nodes, one of them with `--restore`, have all the data and accept writes."""
    servers = Servers(tmp_path)
    arguments = ["--bind", servers.addresses[1], "--data-dir", tmp_path / "node-1", "--restore", saved]
    for peer in (2, 3):
        arguments += ["--peer", f"{peer}={servers.addresses[peer]}"]
    servers.servers[1] = Server(arguments, tmp_path / "node-1.log")
    with contextlib.closing(servers):
        servers.start()
        assert invoke("query", "--cluster", servers.cluster, "GET big").stdout == VALUE
        assert invoke("propose", "--cluster", servers.cluster, "SET colour blue").stdout == b"OK"
        nodes = json.loads(invoke("status", "--cluster", servers.cluster, "--json").stdout)["nodes"]
        assert len({node["cluster_id"] for node in nodes}) == 1
        assert all(node["snapshot"]["index"] > 0 for node in nodes)


def test_a_restored_node_starts_again(saved: Path, tmp_path: Path) -> None:
    """Later starts work with and without `--restore`. A directory with other data is refused with it."""
    (address,) = free_addresses(1)
    arguments: list[object] = ["--bind", address, "--data-dir", tmp_path / "node"]
    server = Server([*arguments, "--restore", saved], tmp_path / "first.log")
    try:
        server.start()
        assert invoke("query", "--cluster", address, "GET colour").stdout == b"green"
    finally:
        server.close()
    ran = octopii("serve", "--data-dir", saved.parent / "node-1", "--restore", saved)
    assert ran.returncode == 2
    assert "not empty" in one_line(ran)
    for number, restore in enumerate(([], ["--restore", saved])):
        server = Server([*arguments, *restore], tmp_path / f"later-{number}.log")
        try:
            server.start()
            assert invoke("query", "--cluster", address, "GET colour").stdout == b"green"
        finally:
            server.close()


@pytest.mark.parametrize("position", sample([0, 9, 13, 17, 40, -1], 40, integration=[-1]))
def test_corruption_in_the_file_is_found(saved: Path, tmp_path: Path, position: int) -> None:
    """A flipped bit in the file is status 7, the error names the file, and no directory is created."""
    data = bytearray(saved.read_bytes())
    data[position] ^= 1
    (tmp_path / "corrupt").write_bytes(data)
    ran = octopii("serve", "--data-dir", tmp_path / "node", "--restore", tmp_path / "corrupt")
    assert ran.returncode == 7
    assert str(tmp_path / "corrupt") in one_line(ran)
    assert not (tmp_path / "node").exists()


@pytest.mark.parametrize("size", sample([0, 10, 100, -1], 10, integration=[-1]))
def test_a_file_that_was_cut_is_refused(saved: Path, tmp_path: Path, size: int) -> None:
    """A truncated file is refused."""
    (tmp_path / "cut").write_bytes(saved.read_bytes()[:size])
    ran = octopii("serve", "--data-dir", tmp_path / "node", "--restore", tmp_path / "cut")
    assert ran.returncode == 7
    assert not (tmp_path / "node").exists()


def test_a_missing_file_is_one_line(tmp_path: Path) -> None:
    """A missing file is status 2."""
    ran = octopii("serve", "--data-dir", tmp_path / "node", "--restore", tmp_path / "missing")
    assert ran.returncode == 2
    assert str(tmp_path / "missing") in one_line(ran)


def test_a_backup_of_another_state_machine_is_refused(saved: Path, tmp_path: Path) -> None:
    """After this error, the same directory works with the correct state machine."""
    (address,) = free_addresses(1)
    arguments: list[object] = ["--bind", address, "--data-dir", tmp_path / "node"]
    ran = octopii("serve", *arguments, "--restore", saved, "--state-machine", "octopii.machines:CounterStateMachine")
    assert ran.returncode == 2
    assert "belongs to state machine KvStateMachine, not CounterStateMachine" in ran.stderr.decode()
    server = Server(arguments, tmp_path / "log")
    try:
        server.start()
        assert invoke("query", "--cluster", address, "GET colour").stdout == b"green"
    finally:
        server.close()


def test_a_stopped_node_is_exported(saved: Path, tmp_path: Path) -> None:
    """The file starts a new cluster with all data of the node, whose directory has not changed."""
    (node,) = saved.parent.glob("node-2")
    before = {path: path.read_bytes() for path in node.iterdir() if path.is_file()}
    ran = invoke("snapshot", "export", node, tmp_path / "exported", "--json")
    assert ran.returncode == 0, ran.stderr
    assert json.loads(ran.stdout)["corrupt"] is None
    assert {path: path.read_bytes() for path in node.iterdir() if path.is_file()} == before
    (address,) = free_addresses(1)
    server = Server(
        ["--bind", address, "--data-dir", tmp_path / "node", "--restore", tmp_path / "exported"], tmp_path / "log"
    )
    try:
        server.start()
        assert invoke("query", "--cluster", address, "GET big").stdout == VALUE
    finally:
        server.close()
    assert [path.name for path in tmp_path.glob("exported*")] == ["exported"]


def test_an_export_to_a_missing_directory_is_one_line(saved: Path, tmp_path: Path) -> None:
    """The error names the file."""
    ran = invoke("snapshot", "export", saved.parent / "node-2", tmp_path / "missing" / "exported")
    assert str(tmp_path / "missing" / "exported") in one_line(ran)


FULL_DISK = """
import errno, os, runpy
def full(*_):
    raise OSError(errno.ENOSPC, "No space left on device")
os.pwrite = full
runpy.run_module("octopii", run_name="__main__")
"""


@pytest.mark.parametrize("restores", [False, True])
def test_a_start_on_a_full_disk_may_be_repeated(saved: Path, tmp_path: Path, restores: bool) -> None:
    """The exit status is not that of a wrong option, after which systemd would give up."""
    command = [sys.executable, "-c", FULL_DISK, "serve", "--initial-leader", "--bind", *free_addresses(1)]
    command += ["--restore", str(saved)] if restores else []
    ran = subprocess.run(command, cwd=tmp_path, capture_output=True, check=False, timeout=60)
    assert (ran.returncode, "No space left" in one_line(ran)) == (9, True)
