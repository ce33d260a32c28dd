"""`octopii dev` runs a node, a worker and an application, and follows the edits of their code."""

import contextlib
import os
import shlex
import signal
import socket
import subprocess
import sys
import time
import urllib.request

import pytest

from octopii import BlockingClient
from octopii.cli.dev.directory import NAME, DevDirectory
from octopii.cli.processes import running_processes
from tests.cli.processes import OCTOPII, invoke, octopii, one_line
from tests.documents import BLOCKS, blocks
from tests.node.cluster import free_addresses

SHOP = blocks("docs/development.md", "py")[0]


def wait_until(condition, what=str, seconds=90):
    deadline = time.monotonic() + seconds
    while not condition():
        assert time.monotonic() < deadline, what()
        time.sleep(0.05)


class Dev:
    """A running `octopii dev` in a process group of its own, as in a terminal."""

    def __init__(self, directory, *arguments):
        self.bind, self.http = free_addresses(2)
        self._log, self._read = directory / "output", 0
        environment = os.environ | {
            "PATH": f"{OCTOPII.parent}:{os.environ['PATH']}",
            "OCTOPII_TLS_CA": "production.pem",
        }
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [OCTOPII, "dev", "--bind", self.bind, "--http", self.http, *arguments],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def expect(self, text):
        """Wait for a text in the output, after the last expected one."""
        wait_until(lambda: text in self._log.read_text()[self._read :], self._log.read_text)
        self._read = self._log.read_text().index(text, self._read) + len(text)

    def press_ctrl_c(self):
        os.killpg(self.process.pid, signal.SIGINT)
        return self.process.wait(60)

    def close(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        wait_until(lambda: not is_reachable(f"http://{self.http}/livez"), self._log.read_text)


def get(url):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as reply:
        return reply.read().decode()


def is_reachable(url):
    with contextlib.suppress(OSError):
        return get(url) is not None
    return False


@pytest.mark.integration
def test_the_flask_application_of_the_page_follows_edits(tmp_path):
    """The state outlives new code, a syntax error and a renamed field, and Ctrl-C leaves no process."""
    (web,), source = free_addresses(1), tmp_path / "shop.py"
    (typed,) = (each for block in BLOCKS if block.page == "docs/development.md" for each in block.commands)
    source.write_text(SHOP)
    with contextlib.closing(Dev(tmp_path, *shlex.split(typed)[2:], "--port", web.rpartition(":")[2])) as dev:
        dev.expect("Debugger is active")
        assert get(f"http://{web}/") == "you are visitor 1"
        dev.expect("hello, visitor 1")
        assert "Octopii" in get(f"http://{dev.http}/")
        source.write_text(SHOP + "def broken(:\n")
        dev.expect("SyntaxError")
        dev.expect("save a file to start it again")
        source.write_text(SHOP.replace("visits", "guests"))
        dev.expect("add a migration")
        source.write_text(SHOP.replace("+= 1", "+= 5").replace("hello", "howdy"))
        dev.expect("listens on")
        ran = octopii(
            "call", "--timeout", 30, "shop:Shop.visit", cwd=tmp_path, environment={"OCTOPII_CLUSTER": dev.bind}
        )
        assert ran.stdout == b"6\n", ran.stderr
        wait_until(lambda: is_reachable(f"http://{web}/"), lambda: "Flask has not reloaded")
        dev.expect("howdy, visitor")
        assert dev.press_ctrl_c() == 128 + signal.SIGINT
        assert not is_reachable(f"http://{dev.http}/livez")
        wait_until(lambda: not running_processes({dev.process.pid}), lambda: "the application still runs")


@pytest.mark.integration
def test_the_data_stays_until_a_reset_and_the_exit_code_is_that_of_the_application(tmp_path):
    """The reset leaves other files alone."""
    count = "import octopii; kv = octopii.BlockingClient().kv\n"
    count += "n = len(kv.get_prefix('')); kv.put(f'{n}', ''); exit(40 + n)"
    codes = []
    for options in ([], [], ["--reset"]):
        with contextlib.closing(Dev(tmp_path, *options, "--", sys.executable, "-c", count)) as dev:
            codes.append(dev.process.wait(60))
        if len(codes) == 1:
            (tmp_path / NAME / "notes").touch()
    assert codes == [40, 41, 40]
    assert (tmp_path / NAME / "notes").exists()


@pytest.mark.integration
@pytest.mark.parametrize("option", ["--state-machine=missing:Shop", "--worker=missing"])
def test_without_a_terminal_a_failed_start_ends_it(option, tmp_path):
    """Otherwise a job in CI would wait for ever."""
    with contextlib.closing(Dev(tmp_path, option, "--", "sleep", "100")) as dev:
        assert dev.process.wait(60) == 2
        dev.expect("cannot import the module missing")


@pytest.mark.integration
def test_sigterm_ends_the_children_of_the_application_and_a_deleted_directory_is_made_again(tmp_path):
    """The exit code tells that the command was cut off."""
    with contextlib.closing(Dev(tmp_path, "--", "sh", "-c", "sleep 100 & echo started; wait")) as dev:
        dev.expect("started")
        (tmp_path / "shop.py").touch()
        dev.expect("listens on")
        (tmp_path / NAME).rename(tmp_path / "deleted")
        (tmp_path / "shop.py").write_text("\n")
        dev.expect("listens on")
        dev.process.terminate()
        assert dev.process.wait(60) == 128 + signal.SIGTERM
        assert not running_processes({dev.process.pid})
    assert (tmp_path / NAME / ".gitignore").exists()


@pytest.mark.integration
@pytest.mark.parametrize("wrapper", [(), ("timeout", "100")])
def test_ctrl_c_ends_the_children_of_the_application(wrapper, tmp_path):
    """A shell leaves its background jobs behind, and `timeout` makes a process group of its own."""
    script = "sh -c 'echo $$ > pid; sleep 2; echo started; exec sleep 100' & wait"
    with contextlib.closing(Dev(tmp_path, "--", *wrapper, "sh", "-c", script)) as dev:
        dev.expect("started")
        group = os.getpgid(int((tmp_path / "pid").read_text()))
        dev.press_ctrl_c()
        assert not running_processes({group})


@pytest.mark.integration
def test_the_node_does_not_outlive_a_killed_command(tmp_path):
    """An editor's stop button sends SIGKILL. The node stops cleanly, so that other code can follow."""
    with contextlib.closing(Dev(tmp_path)) as dev, BlockingClient(dev.bind, timeout=60.0) as client:
        client.kv.put("key", b"value")
    wait_until(lambda: list((tmp_path / NAME / "node").glob("snapshot-*")), lambda: "no snapshot")


def test_a_directory_that_is_not_its_own_is_left_alone(tmp_path):
    """Not even `--reset` touches it."""
    (tmp_path / NAME / "node").mkdir(parents=True)
    assert "was not made by octopii dev" in one_line(invoke("dev", "--reset", cwd=tmp_path))
    assert os.listdir(tmp_path / NAME) == ["node"]


def test_what_prevents_a_start_is_named_before_any_data_is_deleted(tmp_path, monkeypatch):
    """That may be another run, an address in use, or a program that does not exist."""
    monkeypatch.chdir(tmp_path)
    with contextlib.closing(DevDirectory()) as directory:
        directory.data.mkdir()
        assert "already running" in one_line(invoke("dev", "--reset"))
    with socket.create_server(("127.0.0.1", 0)) as used:
        assert "another --bind" in one_line(invoke("dev", "--reset", "--bind", f"127.0.0.1:{used.getsockname()[1]}"))
    assert "no such program" in one_line(invoke("dev", "--reset", "--", "flask run"))
    assert directory.data.exists()
