"""What `octopii migrate` does to files, also when it is killed or fails; and how old data is refused."""

import errno
import os
import shutil
import sys
import time

import pytest

from octopii import BlockingNode, Config, UnknownFormatError
from octopii.migration import directory
from octopii.migration.files import VFS
from octopii.replica.disk.snapshots import PayloadWriter
from octopii.walrus import Log, Walrus
from tests.cli.processes import invoke, one_line
from tests.releases.programs import Shop, read_log
from tests.releases.stored import migrate, restore, unpack

KINDS = ["log", "node-2", "backup"]
CHANGING_CALLS = {os.open, os.pwrite, os.ftruncate, os.replace, os.rename, os.mkdir, os.rmdir, os.unlink, os.fsync}


def stored(tmp_path, kind, release="0.1"):
    """Return a log, data directory or backup, alone in its directory."""
    unpack(release, "log" if kind == "log" else "typed", "stopped" if kind == "backup" else "killed", tmp_path / "all")
    (tmp_path / "my data").mkdir()
    return (tmp_path / "all" / kind).rename(tmp_path / "my data" / kind)


def files(directory):
    return {str(path.relative_to(directory)): path.is_file() and path.read_bytes() for path in directory.rglob("*")}


def outcome(path):
    """All files; of the new log its contents, because its bytes depend on the time."""
    found = files(path.parent)
    if path.is_dir():
        with Log(path) as log:
            found[f"{path.name}/superblock"] = read_log(log)
    return {name: data for name, data in found.items() if not name.startswith(f"{path.name}/segment-")}


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["log", "backup", pytest.param("node-2", marks=pytest.mark.heavy)])
def test_killed_at_every_step(tmp_path, kind):
    """What a kill before any system call leaves is refused or complete, and a second run has the same outcome."""
    path, images, last = stored(tmp_path, kind), [], {}

    def save_image(_frame, event, function):
        nonlocal last
        if event == "c_call" and function in CHANGING_CALLS and last != (last := files(path.parent)):
            images.append(shutil.copytree(path.parent, tmp_path / f"killed-{len(images)}") / kind)

    sys.setprofile(save_image)
    try:
        migrate(path)
    finally:
        sys.setprofile(None)
    expected = outcome(path)
    assert len(images) > 8
    for image in images[:-1]:
        with pytest.raises(UnknownFormatError, match="run: octopii migrate"):
            Log(image) if image.is_dir() else restore(image, tmp_path / "restored")
        migrate(image)
    for image in images:
        assert outcome(image) == expected


def test_the_original_and_the_users_files_are_kept(tmp_path):
    """The old files are moved unchanged, and other files stay where they are."""
    path = stored(tmp_path, "node-2")
    before = {name: data for name, data in files(path).items() if name not in ("lock", "reserve")}
    (path / "snapshot-monday.backup").write_text("mine")
    assert str(path / "original-0.1") in migrate(path)
    assert files(path / "original-0.1") == before
    assert (path / "snapshot-monday.backup").read_text() == "mine"


def test_a_backup_is_migrated_through_a_link(tmp_path):
    """The link stays a link, and the original is beside the file."""
    path, link = stored(tmp_path, "backup"), tmp_path / "latest"
    before = path.read_bytes()
    link.symlink_to(path)
    migrate(link)
    assert link.read_bytes() == path.read_bytes() != before == path.with_suffix(".original-0.1").read_bytes()


@pytest.mark.parametrize("kind", KINDS)
def test_owner_and_permissions_are_kept(tmp_path, kind):
    """A service can use its data after root has migrated it, and nobody else can."""
    path, owner = stored(tmp_path, kind), os.getuid() or 4321
    for each in path.parent.rglob("*"):
        os.chown(each, owner, -1)
        each.chmod(0o750)
    migrate(path)
    assert {(each.stat().st_uid, each.stat().st_mode & 0o777) for each in path.parent.rglob("*")} == {(owner, 0o750)}


@pytest.mark.parametrize("release", ["0.1", "1.0"])
@pytest.mark.parametrize("kind", KINDS)
def test_current_data_is_not_changed(tmp_path, kind, release):
    """That includes data which was migrated before."""
    path = stored(tmp_path, kind, release)
    if release == "0.1":
        migrate(path)
    before = files(path.parent)
    assert "nothing to do" in migrate(path)
    assert files(path.parent) == before


def test_entries_get_the_time_of_the_migration(tmp_path):
    """Without a time, a retention by age would delete them at once."""
    path, start = stored(tmp_path, "log"), time.time()
    migrate(path)
    with Walrus(path) as log:
        assert log.read_next("orders", True).time >= start - 1


def assert_fails(path, status, text):
    before = files(path.parent)
    ran = invoke("migrate", path)
    assert (ran.returncode, text in one_line(ran)) == (status, True), ran.stderr
    assert files(path.parent) == before


@pytest.mark.parametrize(
    ("kind", "pattern", "text"),
    [
        ("log", "log/segment-*", b"order 17"),
        ("log", "log/segment-*", b"\xff\xff\xff\xff"),  # in the table
        ("node-2", "node-2/segment-*", b"guest 3"),
        ("node-2", "node-2/snapshot-*", b"adam"),
        ("backup", "backup", b"adam"),
    ],
)
def test_corrupt_data_is_not_migrated(tmp_path, kind, pattern, text):
    """Corrupt bytes do not get new checksums."""
    path = stored(tmp_path, kind)
    for file in path.parent.glob(pattern):
        file.write_bytes(file.read_bytes().replace(text, bytes(len(text))))
    assert_fails(path, 7, "corrupt")


@pytest.mark.parametrize(
    ("kind", "owner", "method"),
    [("node-2", Log, "batch_append_for_topic"), ("log", Log, "commit"), ("node-2", PayloadWriter, "write")],
)
def test_the_result_is_verified(tmp_path, monkeypatch, kind, owner, method):
    """Lost entries, cursors or parts of a snapshot are noticed before anything is replaced."""
    monkeypatch.setattr(owner, method, lambda *_, **__: None)
    assert_fails(stored(tmp_path, kind), 1, "differs from what was written")


@pytest.mark.parametrize("kind", KINDS)
def test_a_full_disk_changes_nothing(tmp_path, monkeypatch, kind):
    """The unfinished files are deleted."""

    def write(*_):
        raise OSError(errno.ENOSPC, "No space left on device")

    monkeypatch.setattr(PayloadWriter, "write", write)
    assert_fails(stored(tmp_path, kind), 9, "No space left")


@pytest.mark.parametrize(("kind", "taken"), [("log", "log/original-0.1"), ("backup", "backup.original-0.1")])
def test_another_original_is_not_overwritten(tmp_path, kind, taken):
    """The user has to move it."""
    path = stored(tmp_path, kind)
    (path.parent / taken).write_text("mine")
    assert_fails(path, 2, "move it elsewhere")


@pytest.mark.parametrize(("kind", "locked"), [("log", "log/lock"), ("backup", "backup")])
def test_data_in_use_is_not_migrated(tmp_path, kind, locked):
    """A node of 0.1, or another migration, holds the lock."""
    path = stored(tmp_path, kind)
    lock = VFS.lock(str(path.parent / locked))
    assert_fails(path, 9, "process")
    lock.release()


def test_other_paths_are_refused(tmp_path):
    """The error says what is missing."""
    path = stored(tmp_path, "log")
    assert_fails(path.parent, 2, "name the directory of one log or node")
    assert_fails(path / "missing", 2, "there is no directory or file")
    assert_fails(path / "superblock", 2, "is no backup")


def test_every_refusal_names_the_command(tmp_path):
    """No way to open old data calls it corrupt or changes it, and the command can be pasted into a shell."""
    old = tmp_path / "my data"
    unpack("0.1", "typed", "stopped", old)
    unpack("1.0", "typed", "stopped", tmp_path / "new")
    path, before, texts = old / "node-1", files(old), []
    for attempt in [
        lambda: Walrus(path),
        lambda: BlockingNode(Config(data_dir=path, bind_addr="127.0.0.1:0"), Shop()).start(),
        lambda: restore(old / "backup", tmp_path / "restored"),
        lambda: restore(tmp_path / "new/backup", old),
    ]:
        with pytest.raises(UnknownFormatError) as raised:
            attempt()
        texts.append(str(raised.value))
    texts += [one_line(invoke("wal", name, path)) for name in ("topics", "dump", "verify")]
    texts.append(one_line(invoke("wal", "salvage", path, "--to", tmp_path / "salvaged")))
    texts.append(one_line(invoke("snapshot", "export", path, tmp_path / "exported")))
    for text in texts:
        assert f"run: octopii migrate '{old}/" in text
        assert "corrupt" not in text
    assert files(old) == before


@pytest.mark.parametrize(("kind", "expected"), [("node-2", True), ("log", False), ("backup", False)])
def test_typed_commands_that_run_again_are_announced(tmp_path, kind, expected):
    """The migration verifies bytes. It cannot know what the class will do with the commands after the snapshot."""
    assert ("typed commands" in migrate(stored(tmp_path, kind))) is expected


def test_other_commands_are_not_announced(tmp_path):
    """Only typed state has other rules than in 0.1."""
    unpack("0.1", "ready-made", "killed", tmp_path)
    assert "typed commands" not in migrate(tmp_path / "node-2")


def test_the_leftover_of_an_interrupted_run_may_be_deleted(tmp_path):
    """It holds nothing of the original, so the next run starts again."""
    path = stored(tmp_path, "log")
    before = {name: data for name, data in files(path).items() if name != "lock"}
    (path / "lock").touch()
    directory._prepare(path)
    shutil.rmtree(path / "octopii-migrate.new")
    migrate(path)
    assert files(path / "original-0.1") == before
