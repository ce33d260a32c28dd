"""Every path is read in the same way, and only files that Octopii wrote are deleted or overwritten."""

from pathlib import Path

import pytest

from octopii import BlockingClient, BlockingNode, Config, ConfigError
from octopii.backup.restore import bootstrap_from_file
from octopii.base.paths import partial_file
from octopii.machines import KvStateMachine
from octopii.replica.disk.data_directory import DiskSpace
from octopii.walrus import Walrus
from octopii.walrus.filesystem import RealFileSystem
from tests.cli.processes import invoke

pytestmark = pytest.mark.integration


@pytest.fixture(autouse=True)
def home(tmp_path, monkeypatch):
    """An empty home directory, and an empty current directory beside it."""
    for name in ("user", "current"):
        (tmp_path / name).mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "user"))
    monkeypatch.chdir(tmp_path / "current")
    return tmp_path / "user"


def config(data_dir, **settings):
    """The settings of a cluster of one node."""
    return Config(
        bind_addr="127.0.0.1:0", data_dir=data_dir, is_initial_leader=True, disk_low_water_bytes=0, **settings
    )


def propose(data_dir, command):
    """Start a node for one command."""
    with BlockingNode(config(data_dir), KvStateMachine()) as node:
        return node.propose(command)


def octopii(*words, status=0):
    """Run the command line in this process, and return its output."""
    ran = invoke(*words)  # it also takes back the log handler that `serve` installs
    output = (ran.stdout + ran.stderr).decode()
    assert ran.returncode == status, output
    return output


def test_a_tilde_is_the_home_directory(home):
    """For data, settings and certificates, of nodes, clients and the command line."""
    octopii("certs", "init", "--dir=~")
    octopii("certs", "issue", "node-1", "--dir=~")
    tls = {"tls_ca_file": "~/ca.pem", "tls_certificate_file": "~/node-1.pem", "tls_key_file": "~/node-1.key"}
    (home / "node.toml").write_text('data_dir = "~/data"')
    settings = config(Config.from_toml("~/node.toml").data_dir, **tls)
    with BlockingNode(settings, KvStateMachine()) as node, BlockingClient([node.address], **tls) as client:
        client.propose("SET color blue")
    Walrus("~/log").close()
    octopii("wal", "salvage", "~/log", "--to=~/copy")
    assert {path.parent.name for path in home.glob("*/superblock")} == {"data", "log", "copy"}
    assert not list(Path().iterdir())


def test_data_in_a_directory_named_tilde_is_still_used(home, caplog):
    """Release 1.0 wrote it there. One warning names both places; paths without data are expanded."""
    propose("./~/data", "SET color blue")
    assert propose("~/data", "GET color") == b"blue"
    assert caplog.text.count(f"using {Path('~/data').absolute()}, which has data, instead of {home}/data") == 1
    assert not list(home.iterdir())
    Path("~/empty").mkdir()
    assert config("~/empty").effective_data_dir == home / "empty"


@pytest.mark.parametrize("field", ["data_dir", "tls_ca_file"])
def test_an_empty_setting_is_refused(field):
    """It would mean the current directory."""
    with pytest.raises(ConfigError, match=f"{field} is empty"):
        Config(**{field: ""})


def test_an_empty_path_still_opens_a_node_in_the_current_directory(caplog):
    """Release 1.0 has put its data there."""
    propose(".", "SET color blue")
    assert propose("", "GET color") == b"blue"
    assert f"an empty path stands for {Path.cwd()}" in caplog.text


@pytest.mark.parametrize(
    "line", ["serve --restore", "serve --config", "certs init --dir", "demo --keep", "wal verify", "wal salvage . --to"]
)
def test_an_empty_argument_is_refused(line):
    """A shell passes one for a variable that is not set."""
    assert "is empty: is a variable not set?" in octopii(*line.split(), "", status=2)
    assert not list(Path().iterdir())


def test_a_new_volume_counts_as_empty():
    """It has `lost+found`."""
    propose("data", "SET color blue")
    octopii("snapshot", "export", "data", "backup")
    for volume in ("restored", "salvaged"):
        Path(volume, "lost+found").mkdir(parents=True)
    octopii("wal", "salvage", "data", "--to", "salvaged")
    bootstrap_from_file(config("restored"), "backup", vfs=RealFileSystem(), storage_id=b"s" * 16, cluster_id=b"c" * 16)
    assert propose("restored", "GET color") == b"blue"


def test_a_start_deletes_its_orphaned_files_and_no_others():
    """Names that only begin or end like those of a node belong to the user."""
    prefix = f"snapshot-{7:020}-{1:010}"
    payload = f"{prefix}-{'a' * 16}"
    orphans = [payload, f"incoming-{payload}", f"{prefix}.writing", "segment-00000099.wal"]
    others = ["snapshot-monday.backup", f"{payload}.bak", "incoming-orders.csv", "scratch"]
    others += ["segment-00000001 copy.wal", "segment-1.wal"]
    propose(".", "SET color blue")
    for name in orphans + others:
        Path(name).write_text("data")
    assert propose(".", "GET color") == b"blue"
    assert [name for name in orphans + others if Path(name).exists()] == others


@pytest.mark.parametrize("name", ["reserve", "reserve/tables"])
def test_a_full_disk_does_not_cost_a_file_named_reserve(name):
    """The node keeps its reserve under another name then."""
    Path(name).parent.mkdir(exist_ok=True)
    Path(name).write_text("mine")
    assert DiskSpace(config("."), vfs=RealFileSystem(), directory=".").release_reserve()
    assert Path(name).read_text() == "mine"


def test_a_backup_overwrites_no_file_beside_it(home):
    """Its temporary files have names of their own."""
    others = [home / f"{name}.{suffix}" for name in ("saved", "exported") for suffix in ("partial", "payload")]
    for file in others:
        file.write_text("mine")
    with BlockingNode(config("~/data"), KvStateMachine()) as node:
        octopii("snapshot", "save", "~/saved", "--cluster", node.address)
    octopii("snapshot", "export", "~/data", "~/exported")
    assert {file.read_text() for file in others} == {"mine"}
    assert {file.name for file in home.iterdir() if file not in others} == {"data", "saved", "exported"}


def test_revoking_leaves_a_new_authority_alone():
    """An operator may have put it beside the present one."""
    octopii("certs", "init")
    octopii("certs", "issue", "node-1")
    Path("certs/ca.pem.new").write_text("mine")
    assert "cannot be renewed" in octopii("certs", "renew", "ca", status=2)
    octopii("certs", "revoke", "node-1")
    assert Path("certs/ca.pem.new").read_text() == "mine"


def test_of_two_writers_of_a_new_file_the_first_to_finish_wins():
    """The other one gets an error, and leaves nothing behind."""

    def write_slowly():
        with partial_file("backup") as slow, partial_file("backup") as fast:
            Path(fast).write_text("fast")
            Path(slow).write_text("slow")

    with pytest.raises(ConfigError, match="backup already exists"):
        write_slowly()
    assert {path.name: path.read_text() for path in Path().iterdir()} == {"backup": "fast"}
