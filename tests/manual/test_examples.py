"""Programs in `examples/`, and what the documents have a reader type: run as they stand, on real processes."""

import asyncio
import os
import re
import runpy
import shlex
import subprocess
import sys
from collections.abc import Callable, Iterator
from contextlib import asynccontextmanager, contextmanager
from pathlib import Path
from types import ModuleType
from typing import Any

import pytest

from octopii import BlockingNode, Config, sql
from octopii.testing import check_determinism
from octopii.testing.cluster import LocalCluster
from tests.cli.processes import invoke, octopii
from tests.manual.documents import BLOCKS, ROOT, blocks
from tests.node.cluster import to_free_ports
from tests.support.processes import OCTOPII, TIMEOUT_SECONDS, Server, close_all
from tests.support.sampling import representatives

pytestmark = pytest.mark.integration

PROGRAMS = [path for path in sorted((ROOT / "examples").glob("*.py")) if "__main__" in path.read_text()]
SELF_CONTAINED = [path for path in PROGRAMS if path.stem != "nightly_report"]  # see `integration/test_run_once.py`
SHOWN = {
    "audit_log": "logged 120 events\nstopped the leader\n"
    "the log has 140 events without gaps: {'ann': 50, 'bob': 50, 'eve': 40}\n",
    "configuration": "revision 1: log_level = info\nrevision 2: log_level = debug\n"
    "conflict: changed at revision 2\nthe value is debug, at revision 2\nrevision 3: log_level = error\n",
    "service_registry": "web is at 10.0.0.1:80\ndatabase is at 10.0.0.2:5432\n"
    "web has stopped sending heartbeats\nweb: NOT_FOUND, database: 10.0.0.2:5432\n",
    "zero_copy": "sum: 499500\nreadme: hello\ncells are in memory, readme is in bytes\n"
    "sum: 499500\nreadme: hello\ncells are in the snapshot file, readme is in mmap\n",
    "inventory": "rejected: only 0 pears left\napples: 3, then 2\n",
    "task_queue": "submitted the tasks 1, 2, 3\nann has claimed task 1: resize a.png\nstopped the leader\n"
    "bob has claimed task 2: resize b.png\nrejected: bob has not claimed task 1\n"
    "ann has completed task 1\nwaiting: [3], claimed: [2]\n",
    "walrus_alone": "stored 3 tasks\ndone: resize a.png\nfailed: resize b.png\n"
    "done: resize b.png\ndone: resize c.png\ntasks left in the log: 0\n",
    "blocking": "b'green'\n",
    "background_jobs": "order 2: sold out\nsent the receipt of order 1 in attempt 2\n",
}


def serve_commands(document: str) -> list[list[str]]:
    """Arguments of each `octopii serve` that the document shows, in order."""
    joined = "".join(blocks(document, "sh")).replace("\\\n", " ")
    return [shlex.split(line)[2:] for line in joined.splitlines() if line.startswith("octopii serve")]


def run(program: str | Path, directory: Path) -> str:
    """Run a Python program, given as text or as a file, in a directory, warnings as errors; returns what it prints."""
    ran = subprocess.run(
        [sys.executable, "-W", "error", *(["-c", program] if isinstance(program, str) else [str(program)])],
        cwd=directory,
        capture_output=True,
        text=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
        env={**os.environ, "PYTHONPATH": str(directory)},
    )
    assert ran.returncode == 0, ran.stderr
    assert "Warning: " not in ran.stderr  # Octopii logs most of its warnings instead of raising them
    return ran.stdout


@contextmanager
def serving(commands: list[list[str]], directory: Path) -> Iterator[list[Server]]:
    """One node for each list of arguments of `octopii serve`."""
    servers = [Server(command, directory / f"log-{number}", cwd=directory) for number, command in enumerate(commands)]
    try:
        for server in servers:
            server.start()
        yield servers
    finally:
        close_all(servers)


@pytest.mark.parametrize(
    "program", representatives(SELF_CONTAINED, ROOT / "examples/inventory.py"), ids=lambda path: path.stem
)
def test_an_example_does_what_it_says(program: Path, tmp_path: Path) -> None:
    """Each program of `examples/` ends by itself and prints what is expected of it."""
    assert run(program, tmp_path) == SHOWN[program.stem]


@pytest.mark.parametrize("program", PROGRAMS, ids=lambda path: path.stem)
def test_an_example_is_short(program: Path) -> None:
    """Nobody has to read more than 120 lines."""
    assert len(program.read_text().splitlines()) <= 120


def test_the_index_lists_every_example() -> None:
    """Each program and each folder of `examples/` has a link in its README."""
    examples = ROOT / "examples"
    linked = {link.partition("/")[0] for link in re.findall(r"\]\((.+?)\)", (examples / "README.md").read_text())}
    programs = [*examples.glob("*.py"), *examples.glob("*/*/*.py"), *examples.glob("*/*.py")]
    assert {program.relative_to(examples).parts[0] for program in programs} - linked == set()


@pytest.mark.parametrize("snapshot_every", [1, 3])
def test_the_task_queue_is_deterministic(snapshot_every: int) -> None:
    """Its snapshots hold the whole state, and malformed commands change nothing."""
    queue = runpy.run_path(str(ROOT / "examples/task_queue.py"))["TaskQueue"]
    commands = [b"SUBMIT a", b"SUBMIT b", b"CLAIM ann", b"COMPLETE ann x", b"\xff", b"COMPLETE ann 1", b"SUBMIT c"]
    check_determinism(queue, commands, queries=[b""], snapshot_every=snapshot_every, other_processes=False)


def test_the_readme_s_counter_runs_on_a_node(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """It answers the README's command, and its snapshot restores its total."""
    (program,) = [text for text in blocks("README.md", "python") if "class Counter(" in text]
    names: dict[str, Any] = {"__name__": __name__}
    exec(program, names)
    check_determinism(names["Counter"], [b"5", b"-2", b"1"], other_processes=False)
    assert octopii_cluster(names["Counter"], nodes=1).client.propose(b"5") == b"5"


def test_the_readme_s_three_processes_serve_its_client(tmp_path: Path) -> None:
    """README's machine, served by README's three commands, answers README's blocking program."""
    moved = to_free_ports("".join(blocks("README.md", "sh")))
    state_machine = blocks("README.md", "python")[0]
    client, election = map(moved, blocks("README.md", "py")[:2])
    (tmp_path / "warehouse.py").write_text(state_machine)
    with serving([list(map(moved, command)) for command in serve_commands("README.md")], tmp_path):
        assert run(client, tmp_path).splitlines() == ["2", "2"]
        with subprocess.Popen([sys.executable, "-u", "-c", election], stdout=subprocess.PIPE) as instance:
            assert instance.stdout is not None
            assert instance.stdout.readline() == b"this instance sends the invoices\n"
            instance.terminate()


def test_the_tutorial_can_be_typed(tmp_path: Path) -> None:
    """Its tests pass, and its program sells every seat once while the leader is killed."""
    document = "docs/tutorial.md"
    moved = to_free_ports("".join(blocks(document, "sh")))
    (tests,) = [block for block in blocks(document, "py") if "import pytest" in block]
    (program,) = [moved(block) for block in blocks(document, "py") if "seats belong to bob" in block]
    (tmp_path / "theatre.py").write_text(blocks(document, "python")[0])
    (tmp_path / "test_theatre.py").write_text(tests)
    (tmp_path / "sell.py").write_text(program.replace("range(1, 101)", "range(1, 21)").replace("time.sleep(0.1)", ""))
    ran = subprocess.run(
        [sys.executable, "-m", "pytest", "--assert=plain", "-p", "no:cacheprovider"], cwd=tmp_path, check=False
    )
    assert ran.returncode == 0
    (cluster,) = [part for block in blocks(document, "sh") for part in re.findall(r"OCTOPII_CLUSTER=(\S+)", block)]
    calls = [
        line.split()[1:] for block in blocks(document, "sh") for line in block.splitlines() if "octopii call" in line
    ]
    environment = {"OCTOPII_CLUSTER": moved(cluster), "PYTHONPATH": str(tmp_path)}
    with serving([list(map(moved, command)) for command in serve_commands(document)], tmp_path) as servers:
        assert [octopii(*call, environment=environment).stdout for call in calls][-1] == b"ann\n"
        with subprocess.Popen([sys.executable, "sell.py"], cwd=tmp_path, stdout=subprocess.PIPE, text=True) as seller:
            assert seller.stdout is not None
            assert seller.stdout.readline() == "sold B1\n"
            servers[0].close()
            assert seller.stdout.read().endswith("\n20 seats belong to bob\n")


def test_the_parts_of_web_applications_work(octopii_cluster: Callable[..., LocalCluster]) -> None:
    """The WSGI application of one page sees a flag, and the lifespan of another runs its job."""
    cluster = octopii_cluster(nodes=1)
    cluster.client.kv.put("flags/new-shop", "on")
    names: dict[str, Any] = {}
    exec(blocks("docs/index.md", "py")[0], names)
    with names["client"](), names["flags"]():
        assert names["app"]({}, lambda *_head: None) == [b"hello, new shop"]

    async def serve() -> None:
        sent: asyncio.Queue[str] = asyncio.Queue()
        names.update(asyncio=asyncio, asynccontextmanager=asynccontextmanager, FastAPI=object)
        names.update(Client=lambda _addresses: cluster.async_client(), send_invoices=lambda: sent.put("invoices"))
        exec(next(block for block in blocks("docs/coordination.md", "py") if "def lifespan" in block), names)
        async with names["lifespan"](None):
            assert await sent.get() == "invoices"

    asyncio.run(serve())


def test_a_worker_runs_in_a_lifespan(
    octopii_cluster: Callable[..., LocalCluster],
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
) -> None:
    """The worker of the page on workers runs the first job of the page on jobs."""
    monkeypatch.setenv("OCTOPII_CLUSTER", address := octopii_cluster(nodes=1).addresses[1])
    monkeypatch.setitem(sys.modules, "mailer", mailer := ModuleType("mailer"))
    exec(blocks("docs/jobs.md", "python")[0], vars(mailer))
    caller = blocks("docs/jobs.md", "py")[0].replace("127.0.0.1:5001", address) + "client.close()"
    lifespan = next(block for block in blocks("docs/workers.md", "py") if "def lifespan" in block)
    names = {"asynccontextmanager": asynccontextmanager, "FastAPI": object}
    exec(lifespan, names)

    async def serve() -> None:
        async with names["lifespan"](None):
            await asyncio.to_thread(exec, caller, {})

    asyncio.run(serve())
    assert capsys.readouterr().out == "sent the receipt of order 7\n"


def test_the_clients_of_the_page_on_clients_connect(
    octopii_cluster: Callable[..., LocalCluster], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its first program and its timeouts work, and so does TLS with the files that its command creates."""
    first, timeouts, tls = blocks("docs/clients.md", "py")
    names: dict[str, Any] = {"__name__": "inventory"}
    exec(blocks("docs/guide.md", "python")[0], names)
    names["addresses"] = octopii_cluster(names["Inventory"], nodes=1).addresses[1]
    exec(re.sub(r'"127[^"]*"', "addresses", first), names)
    exec(timeouts.replace('"500ms"', '"60s"').replace("timeout=2", "timeout=60"), names)
    with names["client"] as client:
        assert client.kv.get("greeting").value == b"hello"

    monkeypatch.chdir(tmp_path)
    for command in ("octopii certs init", "octopii certs issue node-1", *blocks("docs/clients.md", "sh")):
        invoke(*command.split()[1:])
    files = {"tls_ca_file": "certs/ca.pem", "tls_certificate_file": "certs/node-1.pem"}
    config = Config(bind_addr="127.0.0.1:0", is_initial_leader=True, tls_key_file="certs/node-1.key", **files)
    with BlockingNode(config) as node:
        names["addresses"] = node.address
        exec(tls, names)
        with names["client"] as client:
            assert client.kv.put("greeting", "hello") > 0


def test_lost_rows_are_copied_from_a_file(octopii_cluster, tmp_path, monkeypatch):
    """The program of the page on backups keeps a later row, and inserts nothing while that row has a lost id."""
    cluster = octopii_cluster(sql.SqliteStateMachine, nodes=1)
    monkeypatch.setenv("OCTOPII_CLUSTER", cluster.addresses[1])
    monkeypatch.chdir(tmp_path)
    (program,) = (each for each in blocks("docs/backups.md", "py") if "import sqlite3" in each)
    db = sql.connect(cluster.client, autocommit=True)
    db.execute("CREATE TABLE orders (id INTEGER PRIMARY KEY, item TEXT)")
    db.execute("INSERT INTO orders VALUES (2, 'oil'), (3, 'tea'), (4, 'rice')")
    assert invoke("sql", ".backup before.db").returncode == 0
    db.execute("DELETE FROM orders WHERE id > 2")
    db.execute("INSERT INTO orders VALUES (4, 'salt')")
    with pytest.raises(AssertionError, match="IntegrityError"):
        run(program, tmp_path)
    assert db.execute("SELECT * FROM orders").fetchall() == [(2, "oil"), (4, "salt")]
    db.execute("UPDATE orders SET id = 5 WHERE id = 4")
    run(program, tmp_path)
    assert db.execute("SELECT * FROM orders").fetchall() == [(2, "oil"), (3, "tea"), (4, "rice"), (5, "salt")]


def test_the_executable_is_where_the_tests_look() -> None:
    """The console script is installed beside the interpreter."""
    assert OCTOPII.exists()


def test_no_example_creates_a_client_when_it_is_imported() -> None:
    """That would need OCTOPII_CLUSTER, and hide the client from tests. A script may name its cluster."""
    sources = {str(block): block.text for block in BLOCKS if block.language in ("py", "python")}
    sources |= {path.name: path.read_text(encoding="utf-8") for path in ROOT.glob("examples/**/*.py")}
    at_import = re.compile(r"^(\w+ =|with) (octopii\.)?(Blocking)?Client\((\)?)", re.MULTILINE)
    for place, text in sources.items():
        if found := at_import.search(text):
            assert not found[4], place
            assert not re.search(r"^(class |@task)", text, re.MULTILINE), place
