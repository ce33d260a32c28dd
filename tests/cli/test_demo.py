"""The demo works, would report a loss, and leaves nothing behind."""

import asyncio
import json
import os
import re
import signal
import subprocess
import urllib.request
from pathlib import Path

import pytest
from rich.console import Console

from octopii.cli.demo import _load
from tests.support.linux import require_linux
from tests.support.processes import OCTOPII, TIMEOUT_SECONDS
from tests.support.sampling import sample

program = _load("kill_the_leader")


def processes_of(directory: Path) -> list[str]:
    """Return the command lines of running processes that contain the directory."""
    found = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                line = (entry / "cmdline").read_bytes().replace(b"\0", b" ").decode(errors="replace")
            except OSError:
                continue  # it has ended meanwhile
            if str(directory) in line:
                found.append(line)
    return found


def echoed(lines):
    """Yield lines, and print them for the report of a failure."""
    for line in lines:
        print(line, end="")
        yield line


def start(directory: Path, *arguments: str) -> "subprocess.Popen[str]":
    """Start the demo, with its directory inside this one."""
    return subprocess.Popen(
        [OCTOPII, "demo", *arguments],
        stdout=subprocess.PIPE,
        stderr=subprocess.PIPE,
        stdin=subprocess.DEVNULL,
        text=True,
        env={**os.environ, "TMPDIR": str(directory)},
    )


@pytest.mark.heavy
def test_the_demo_ignores_the_modules_of_the_user(tmp_path: Path) -> None:
    """Its nodes import the demo's `orders`, even if the working directory has a module with that name."""
    (tmp_path / "orders.py").write_text("raise SystemExit('the wrong module')")
    words = [OCTOPII, "demo", "--seconds", "0.1", "--keep", "kept"]
    ran = subprocess.run(words, cwd=tmp_path, capture_output=True, text=True, timeout=110, check=False)
    assert ran.returncode == 0, ran.stdout
    assert (tmp_path / "kept/node-1").is_dir()


@pytest.mark.heavy
def test_the_demo_ends_well(tmp_path: Path) -> None:
    """After the leader is killed, another node leads, the killed one catches up by a snapshot, and no order is lost."""
    require_linux("/proc")
    demo = start(tmp_path, "--seconds", "0.5")
    shown, errors = demo.communicate(timeout=110)
    assert (demo.returncode, errors) == (0, ""), shown
    for words in ("kill -9 of node", "every customer is served again", "is installing a snapshot", "has caught up"):
        assert words in shown
    acknowledged = re.search(r"([\d,]+) orders were acknowledged", shown)
    assert acknowledged is not None
    assert int(acknowledged[1].replace(",", "")) > 100
    assert "lost 0, applied twice 0, and all three order books are equal" in shown
    assert "demo --keep-running" in shown.splitlines()[-1]
    assert "\x1b" not in shown
    assert list(tmp_path.iterdir()) == []
    assert processes_of(tmp_path) == []


def test_the_books_are_compared_only_when_all_nodes_have_every_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The comparison waits until all nodes have applied the last orders."""
    seen = [{1: 50, 2: 40}, {1: 50, 2: 50}]

    async def main() -> None:
        demo = program.Demo(tmp_path, Console(quiet=True), seconds=0.5)
        nodes = demo._cluster.nodes
        del nodes[3]
        for node in nodes.values():
            node.is_responding, node.status = True, {"last_index": 30, "applied_index": 30}

        async def update_status() -> None:
            for node_id, applied in seen.pop(0).items():
                nodes[node_id].status = {"last_index": 50, "applied_index": applied}

        monkeypatch.setattr(demo._cluster, "update_status", update_status)
        await demo._finish(asyncio.create_task(asyncio.sleep(60)))

    asyncio.run(main())
    assert seen == []


@pytest.mark.parametrize("number", sample([signal.SIGINT, signal.SIGTERM, signal.SIGHUP], integration=[signal.SIGTERM]))
def test_ctrl_c_cleans_up(tmp_path: Path, number: signal.Signals) -> None:
    """After Ctrl-C, `kill` or a closed terminal, the demo ends its nodes, removes its directory, and exits with 130."""
    require_linux("/proc")
    demo = start(tmp_path)
    assert demo.stdout is not None
    for line in demo.stdout:
        if "start to place" in line:
            break
    assert processes_of(tmp_path) != []
    demo.send_signal(number)
    shown, errors = demo.communicate(timeout=TIMEOUT_SECONDS)
    assert (demo.returncode, errors) == (130, ""), shown
    assert list(tmp_path.iterdir()) == []
    assert processes_of(tmp_path) == []


@pytest.mark.integration
def test_a_cluster_that_is_kept_running_has_a_status_page(tmp_path: Path) -> None:
    """`--keep-running` names each node's page and the leader's process. When that is killed, the node starts again."""
    require_linux("/proc")
    demo = start(tmp_path, "--keep-running")
    assert demo.stdout is not None
    try:
        lines = echoed(demo.stdout)
        for node_id in (1, 2, 3):
            page = next(match[1] for line in lines if (match := re.search(rf"(http://\S+/) .* node {node_id}", line)))
            with urllib.request.urlopen(f"{page}v1/status", timeout=TIMEOUT_SECONDS) as response:
                assert json.load(response)["id"] == node_id
        process = next(match[1] for line in lines if (match := re.search(r"kill -9 (\d+) ", line)))
        os.kill(int(process), signal.SIGKILL)
        assert any("was killed. It starts again" in line for line in lines)
        assert any("orders acknowledged" in line for line in lines)
    finally:
        demo.send_signal(signal.SIGINT)
        print(*demo.communicate(timeout=TIMEOUT_SECONDS))
    assert demo.returncode == 130
    assert processes_of(tmp_path) == []


@pytest.mark.slow
def test_what_is_kept_stays(tmp_path: Path) -> None:
    """The demo refuses an existing directory before it starts anything."""
    demo = start(tmp_path, "--keep", str(tmp_path))
    _, errors = demo.communicate(timeout=TIMEOUT_SECONDS)
    assert demo.returncode == 2
    assert "--keep" in errors


def test_a_lost_order_would_be_counted() -> None:
    """An acknowledged order that no node has counts as lost."""
    assert program.compare({"ada": {0, 1, 2}}, {}, {"ada": [(0, 0), (2, 2)]}) == (1, 0)
    assert program.compare({"ada": {0, 1, 2}}, {}, {}) == (3, 0)


def test_an_order_of_unknown_outcome_may_be_there_or_not() -> None:
    """An order with an unknown outcome may exist or not. One that was never placed is an error."""
    assert program.compare({"ada": {0}}, {"ada": {1, 2}}, {"ada": [(0, 1)]}) == (0, 0)
    assert program.compare({"ada": {0}}, {}, {"ada": [(0, 1)], "eve": [(0, 4)]}) == (0, 6)
