"""`octopii wal`: its output, that it never changes the log, and how it reports corruption."""

import base64
import contextlib
import hashlib
import json
import os
import pty
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path

import pytest

from octopii.walrus import NoFsync, SyncEach, Walrus
from tests.cli.processes import invoke
from tests.support.processes import OCTOPII
from tests.support.waiting import wait_for_input

pytestmark = pytest.mark.integration

LARGE = bytes(range(256)) * 1000  # spans blocks
STEERING = b"\x1b[31mred\x07"


def octopii(*arguments: object) -> subprocess.CompletedProcess[str]:
    """Run the command in this process."""
    ran = invoke(*arguments)
    return subprocess.CompletedProcess(ran.args, ran.returncode, ran.stdout.decode(), ran.stderr.decode())


def json_lines(text: str) -> list[dict[str, object]]:
    """Return the JSON object of each line."""
    return [json.loads(line) for line in text.splitlines()]


@pytest.fixture
def directory(tmp_path: Path) -> Path:
    """Create a closed log with many kinds of entries, a cursor, and an unusual topic name."""
    path = tmp_path / "log"
    with Walrus(str(path), fsync_schedule=SyncEach()) as log:
        log.append_for_topic("orders", b"3 apples")
        log.batch_append_for_topic("orders", [b"1 pear", b"7 plums", b"wrong"])
        log.truncate_from("orders", 3)
        log.append_for_topic("orders", STEERING)
        log.read_next("orders", True)
        for number in range(5):
            log.append_for_topic("large\n", b"%d" % number + LARGE)
        log.trim("large\n", 2)
        log.commit("large\n", 3, cursor="report")
    return path


def contents(path: Path) -> dict[str, str]:
    """Return a digest and the modification time of every file."""
    return {
        str(file): f"{hashlib.sha256(file.read_bytes()).hexdigest()} {file.stat().st_mtime_ns}"
        for file in sorted(path.rglob("*"))
        if file.is_file()
    }


def corruption(path: Path, needle: bytes) -> tuple[Path, int]:
    """Flip a bit of the first occurrence of `needle`. Returns the file and the position of `needle`."""
    for file in sorted(path.rglob("*")):
        data = bytearray(file.read_bytes())
        position = data.find(needle)
        if position >= 0:
            data[position] ^= 1
            file.write_bytes(data)
            return file, position
    raise AssertionError("the log does not hold what was to be corrupt")


def test_topics_lists_offsets_and_cursors(directory: Path) -> None:
    """`topics --json` prints the same offsets and cursors as the log itself."""
    ran = octopii("wal", "topics", directory, "--json")
    assert ran.returncode == 0, ran.stderr
    topics = {line["topic"]: line for line in json_lines(ran.stdout)}
    assert topics.keys() == {"orders", "large\n"}
    assert (topics["orders"]["first_offset"], topics["orders"]["next_offset"]) == (0, 4)
    assert (topics["large\n"]["first_offset"], topics["large\n"]["next_offset"]) == (2, 5)
    cursors = topics["large\n"]["cursors"]
    assert isinstance(cursors, dict)
    assert cursors["report"] == 3


def test_topics_for_people_is_one_line_for_each(directory: Path) -> None:
    """Without `--json`, the output has a heading and one line per topic, with escaped names."""
    ran = octopii("wal", "topics", directory)
    assert ran.returncode == 0, ran.stderr
    lines = ran.stdout.splitlines()
    assert len(lines) == 3
    assert any(line.startswith("large\\n") for line in lines)


def test_dump_as_json_is_every_entry(directory: Path) -> None:
    """`dump --json` prints each live entry once, in order, byte for byte, and no trimmed or truncated one."""
    ran = octopii("wal", "dump", directory, "--json")
    assert ran.returncode == 0, ran.stderr
    entries = {
        topic: [
            (line["offset"], base64.b64decode(str(line["data"])))
            for line in json_lines(ran.stdout)
            if line["topic"] == topic
        ]
        for topic in ("orders", "large\n")
    }
    assert entries["orders"] == list(enumerate([b"3 apples", b"1 pear", b"7 plums", STEERING]))
    assert entries["large\n"] == [(number, b"%d" % number + LARGE) for number in range(2, 5)]


def test_dump_for_people_escapes_what_would_steer_a_terminal(directory: Path) -> None:
    """Control characters are escaped. Of a long entry, the beginning and the length are printed."""
    ran = octopii("wal", "dump", directory)
    assert ran.returncode == 0, ran.stderr
    assert "\x1b" not in ran.stdout
    assert "\\x1b[31mred\\x07" in ran.stdout
    assert "(256,001 bytes)" in ran.stdout
    assert len(ran.stdout.splitlines()) == 7


def test_dump_takes_a_part(directory: Path) -> None:
    """`--topic`, `--from` and `--limit` select entries."""
    ran = octopii("wal", "dump", directory, "--topic", "orders", "--from", 1, "--limit", 2)
    assert ran.stdout == "orders  1  1 pear\norders  2  7 plums\n"


def test_tail_shows_the_last_entries(directory: Path) -> None:
    """`tail -n` prints the last entries of each selected topic."""
    ran = octopii("wal", "tail", directory, "--topic", "orders", "-n", 2)
    assert ran.stdout == "orders  2  7 plums\norders  3  \\x1b[31mred\\x07\n"


@pytest.mark.parametrize("command", ["topics", "dump", "verify", "tail"])
def test_nothing_is_written(directory: Path, command: str) -> None:
    """The commands create, change and delete no file of the log."""
    before = contents(directory)
    assert octopii("wal", command, directory).returncode == 0
    assert contents(directory) == before


@pytest.mark.parametrize("command", ["topics", "dump", "verify", "tail"])
def test_the_owner_may_be_running(directory: Path, command: str) -> None:
    """The commands need no lock and print all acknowledged entries, and the owner continues."""
    with Walrus(str(directory), fsync_schedule=SyncEach()) as log:
        log.append_for_topic("fresh", b"just now")
        ran = octopii("wal", command, directory)
        assert ran.returncode == 0, ran.stderr
        if command != "verify":
            assert "fresh" in ran.stdout
        assert log.append_for_topic("fresh", b"and again") == 1


def test_a_log_whose_owner_was_killed_can_be_read(tmp_path: Path) -> None:
    """After SIGKILL, every acknowledged entry is printed, and nothing is repaired."""
    path = tmp_path / "log"
    program = (
        "import os, signal, sys; from octopii.walrus import Walrus; log = Walrus(sys.argv[1])\n"
        "for number in range(10): log.append_for_topic('t', b'%d' % number)\n"
        "os.kill(os.getpid(), signal.SIGKILL)"
    )
    subprocess.run([sys.executable, "-c", program, str(path)], check=False, timeout=60)
    before = contents(path)
    ran = octopii("wal", "dump", path)
    assert ran.stdout == "".join(f"t  {number}  {number}\n" for number in range(10))
    assert octopii("wal", "verify", path).returncode == 0
    assert contents(path) == before


def test_verify_says_that_a_log_is_sound(directory: Path) -> None:
    """For an intact log, the exit status is 0, and the size is printed, also as JSON."""
    ran = octopii("wal", "verify", directory)
    assert (ran.returncode, ran.stdout.startswith("intact: 2 topics, 7 entries")) == (0, True), ran.stderr
    assert json_lines(octopii("wal", "verify", directory, "--json").stdout)[-1]["intact"] is True


def test_verify_names_the_place_of_corruption(directory: Path) -> None:
    """After one flipped bit, the exit status is 1, and the error names file, position and topic."""
    file, position = corruption(directory, b"7 plums")
    ran = octopii("wal", "verify", directory)
    assert ran.returncode == 1
    assert ran.stderr.startswith("corrupt: ")
    assert str(file) in ran.stderr
    assert "orders" in ran.stderr
    (line,) = [line for line in json_lines(octopii("wal", "verify", directory, "--json").stdout) if "problem" in line]
    named = line["position"]
    assert isinstance(named, int)
    assert named <= position < named + 512  # the fragment's beginning
    assert (line["path"], line["topic"]) == (str(file), "orders")


def test_dump_names_corrupt_entries(directory: Path) -> None:
    """`dump` prints every intact entry and names the others. The exit status is then 1."""
    corruption(directory, b"7 plums")
    ran = octopii("wal", "dump", directory, "--topic", "orders")
    assert ran.returncode == 1
    assert ran.stdout.splitlines() == [
        "orders  0  3 apples",
        "orders  1  1 pear",
        "orders  2  (corrupt)",
        "orders  3  \\x1b[31mred\\x07",
    ]
    (gap,) = [line for line in json_lines(octopii("wal", "dump", directory, "--json").stdout) if "missing" in line]
    assert gap == {"topic": "orders", "offset": 2, "count": 1, "missing": "corrupt"}


def test_salvage_copies_what_is_intact(directory: Path, tmp_path: Path) -> None:
    """The new log has all intact entries and the cursors. The lost ones are named, and the old log does not change."""
    corruption(directory, b"7 plums")
    before = contents(directory)
    ran = octopii("wal", "salvage", directory, "--to", tmp_path / "new")
    assert (ran.returncode, ran.stderr) == (0, "")
    assert ran.stdout.splitlines() == [
        "lost: orders  2",
        "salvaged: 2 topics, 6 entries; lost: 1",
    ]
    assert contents(directory) == before
    with Walrus(tmp_path / "new") as log:
        assert [(entry.offset, entry.data) for entry in log.read_from("orders", 1, 1000)] == [
            (1, b"3 apples"),
            (2, b"1 pear"),
            (3, STEERING),
        ]
        assert log.stats("orders").cursors == {"default": 2}
        assert log.stats("large\n").cursors == {"report": 3}
    again = octopii("wal", "salvage", directory, "--to", tmp_path / "new")
    assert again.returncode == 2
    assert "not empty" in again.stderr


def test_tail_names_entries_that_were_trimmed(directory: Path, following: "subprocess.Popen[str]") -> None:
    """`tail -f` names the entries that were trimmed before it could read them."""
    assert following.stdout is not None
    assert following.stdout.readline() == "orders  3  \\x1b[31mred\\x07\n"
    with Walrus(str(directory), fsync_schedule=NoFsync()) as log:
        following.send_signal(signal.SIGSTOP)
        log.batch_append_for_topic("orders", [b"too late"] * 4)
        log.trim("orders", 8)
        log.append_for_topic("orders", b"in time")
        log.sync()
        following.send_signal(signal.SIGCONT)
        assert following.stdout.readline() == "orders  4 to 7  (trimmed before it was read)\n"
        assert following.stdout.readline() == "orders  8  in time\n"


def test_tail_shows_new_topics_from_their_first_entry(directory: Path, following: "subprocess.Popen[str]") -> None:
    """`tail -f` leaves out nothing of a topic that is created meanwhile, and names entries that were truncated."""
    assert following.stdout is not None
    following.stdout.readline()
    with Walrus(str(directory), fsync_schedule=NoFsync()) as log:
        log.batch_append_for_topic("new", [b"%d" % number for number in range(30)])
        assert [following.stdout.readline() for _ in range(30)] == [
            f"new  {number}  {number}\n" for number in range(30)
        ]
        log.truncate_from("new", 28)
        assert following.stdout.readline() == "new  28 to 29  (truncated after it was shown)\n"


@pytest.mark.parametrize("command", ["topics", "dump", "verify", "tail"])
def test_a_directory_that_is_not_there_is_one_line(tmp_path: Path, command: str) -> None:
    """A wrong path is status 2 and one line without a traceback."""
    ran = octopii("wal", command, tmp_path / "nowhere")
    assert ran.returncode == 2
    assert ran.stderr.splitlines() == [f"octopii: there is no directory {tmp_path / 'nowhere'}"]


@pytest.mark.parametrize("command", ["topics", "dump", "verify", "tail"])
def test_a_directory_that_is_no_log_is_one_line(tmp_path: Path, command: str) -> None:
    """A directory without a log is refused in one line, and does not change."""
    (tmp_path / "letter.txt").write_text("hello")
    ran = octopii("wal", command, tmp_path)
    assert ran.returncode in (1, 2)
    assert len(ran.stderr.splitlines()) == 1
    assert [file.name for file in tmp_path.iterdir()] == ["letter.txt"]


def test_an_unknown_topic_is_named(directory: Path) -> None:
    """An unknown topic is status 2, and the error lists the existing ones."""
    ran = octopii("wal", "dump", directory, "--topic", "order")
    assert ran.returncode == 2
    assert "orders" in ran.stderr


def test_a_reader_that_has_seen_enough_is_no_error(directory: Path) -> None:
    """`octopii wal dump LOG | head -1` ends without an error."""
    with subprocess.Popen(
        [OCTOPII, "wal", "dump", directory, "--full"], stdout=subprocess.PIPE, stderr=subprocess.PIPE
    ) as ran:
        assert ran.stdout is not None
        assert ran.stderr is not None
        ran.stdout.close()
        assert ran.stderr.read() == b""


@pytest.fixture
def following(directory: Path) -> Iterator["subprocess.Popen[str]"]:
    """Start `tail -f` for the log."""
    process = subprocess.Popen(
        [OCTOPII, "wal", "tail", directory, "-f", "-n", "1", "-t", "orders", "-t", "new"],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        text=True,
    )
    yield process
    process.kill()
    process.communicate()


def test_tail_follows_a_running_owner(directory: Path, following: "subprocess.Popen[str]") -> None:
    """`tail -f` prints new entries once each, and ends on Ctrl-C without a traceback."""
    assert following.stdout is not None
    assert following.stdout.readline() == "orders  3  \\x1b[31mred\\x07\n"
    with Walrus(str(directory), fsync_schedule=SyncEach()) as log:
        for number in range(3):
            log.append_for_topic("orders", b"new %d" % number)
            assert following.stdout.readline() == f"orders  {4 + number}  new {number}\n"
    following.send_signal(signal.SIGINT)
    _, errors = following.communicate(timeout=30)
    assert (following.returncode, errors) == (130, "")


def test_progress_is_shown_on_a_terminal(directory: Path) -> None:
    """If standard error is a terminal, `verify` shows a progress bar there, and never on standard output."""
    controller, terminal = pty.openpty()
    command = [OCTOPII, "wal", "verify", directory]
    with (
        subprocess.Popen(command, stdout=subprocess.PIPE, stderr=terminal, env={**os.environ, "TERM": "xterm"}) as ran,
        open(controller, "rb", buffering=0) as screen,
    ):
        os.close(terminal)
        drawn = b""
        try:
            with contextlib.suppress(OSError):  # the terminal's other side is closed
                while wait_for_input([screen], 30):
                    drawn += screen.read(1 << 16)
            result, _ = ran.communicate(timeout=30)
        finally:
            ran.kill()
    assert result.startswith(b"intact: ")
    assert b"verifying" in drawn
