"""The most common calls describe their parameters, result and errors, and their examples run.

The docstrings are read from the source, which is what an editor shows.
"""

import ast
import asyncio
import builtins
import contextlib
import functools
import inspect
import json
import re
import textwrap
from concurrent.futures import ThreadPoolExecutor

import pytest

import octopii
import octopii.sql
from octopii import walrus
from octopii.state_machine import SnapshotChunks, restore_snapshot
from octopii.testing.cluster import LocalCluster, ReservedAddresses


def methods(classes: str, names: str) -> list[str]:
    return [f"{owner}.{name}" for owner in classes.split() for name in names.split()]


ON_BYTES = methods("Client BlockingClient", "propose propose_batch query")
ON_KEYS = methods("KeyValueStore BlockingKeyValueStore", "get put delete get_prefix watch watch_prefix transaction")
ON_INVENTORY = [
    "Client",
    "BlockingClient",
    *methods("Client BlockingClient", "call observe lock semaphore enqueue"),
    *methods("Job BlockingJob", "result"),
    *methods("Method Task", "options"),
]
ON_SQL = ["connect", "connect_async"]
ON_LOGS = ["Walrus", "AsyncWalrus", *methods("Walrus AsyncWalrus", "append extend read_next read follow trim")]
ELECTIONS = methods("Client BlockingClient", "election")
OVERRIDES = methods("StateMachine", "apply query snapshot restore compact")
STANDALONE = ["command", "query", "migrates", "task", "Task.enqueue", "OctopiiNode", "BlockingNode"]
CALLS = ON_BYTES + ON_KEYS + ON_INVENTORY + ON_SQL + ON_LOGS + ELECTIONS + OVERRIDES + STANDALONE
WITHOUT_ERRORS = methods("StateMachine", "snapshot restore compact")

EXPORTED = {name: getattr(module, name) for module in (octopii.sql, walrus, octopii) for name in module.__all__}


@functools.cache
def parse(module) -> ast.Module:
    return ast.parse(inspect.getsource(module))


def definition(call: str) -> ast.stmt:
    """Return the `class` or `def` of a call, and not one of its overloads."""
    first, _, method = call.partition(".")
    owner = EXPORTED[first]
    if method:
        owner = next(base for base in owner.__mro__ if method in vars(base))
    node = children(parse(inspect.getmodule(owner)))[owner.__name__]
    return children(node)[method] if method else node


def children(node: ast.AST) -> dict:
    return {child.name: child for child in node.body if hasattr(child, "name")}


def section(call: str, title: str) -> str:
    found = re.search(rf"^{title}::?\n((?:    .*\n|\n)+)", ast.get_docstring(definition(call)) + "\n", re.MULTILINE)
    return textwrap.dedent(found[1]) if found else ""


def described(call: str, title: str) -> list[str]:
    return re.findall(r"^\**(\w+): \S", section(call, title), re.MULTILINE)


async def run_example(call: str, address: str = "", **given) -> dict:
    """Run an example with `address` in place of its own, and return its variables."""
    source = re.sub(r"127\.0\.0\.1:\d+", address, section(call, "Example"))
    assert source
    names = {"__name__": __name__, "octopii": octopii, "json": json, **EXPORTED, **given}
    if coroutine := eval(compile(source, call, "exec", ast.PyCF_ALLOW_TOP_LEVEL_AWAIT), names):
        await coroutine
    return names


def run_with_client(call: str, address: str, **given) -> None:
    async def run() -> None:
        async with octopii.Client(address) as for_asyncio:
            with octopii.BlockingClient(address) as for_threads:
                is_async = call.startswith(("Client.", "KeyValueStore.", "Job."))
                await run_example(call, address, client=for_asyncio if is_async else for_threads, **given)

    asyncio.run(run())


@pytest.fixture(scope="module")
def program() -> dict:
    """The class and the task that other examples use."""
    sources = {"Inventory": "command", "count_words": "task"}
    return {name: asyncio.run(run_example(call))[name] for name, call in sources.items()}


@pytest.mark.parametrize("call", CALLS)
def test_a_docstring_describes_parameters_result_and_errors(call: str) -> None:
    """It has exactly the parameters of the call, in order, and names only exceptions that exist."""
    first, _, method = call.partition(".")
    signature = inspect.signature(getattr(EXPORTED[first], method) if method else EXPORTED[first])
    assert described(call, "Args") == [name for name in signature.parameters if name != "self"]
    assert bool(section(call, "(?:Returns|Yields)")) == (signature.return_annotation is not None)
    errors = described(call, "Raises")
    assert errors or call in WITHOUT_ERRORS
    assert all(issubclass((vars(builtins) | EXPORTED)[name], Exception) for name in errors)


@pytest.mark.parametrize("call", [call for call in CALLS if definition(call).decorator_list and "Blocking" in call])
def test_a_blocking_declaration_has_the_signature_of_its_implementation(call: str) -> None:
    """Editors and type checkers see the parameters, defaults and result that apply at run time."""
    declared, twin = definition(call), definition(call.removeprefix("Blocking"))
    assert ast.unparse(declared.args) == ast.unparse(twin.args)
    assert ast.unparse(declared.returns) == re.sub(r"Async(Generator.*)]", r"\1, None]", ast.unparse(twin.returns))


@pytest.mark.slow
def test_examples_of_bytes_and_keys_run(tmp_path) -> None:
    """They work on the default state machine."""
    with LocalCluster(directory=tmp_path, nodes=1) as cluster:
        for call in ON_BYTES + ON_KEYS:
            run_with_client(call, cluster.addresses[1])


@pytest.mark.slow
def test_examples_of_typed_calls_locks_and_jobs_run(tmp_path, program) -> None:
    """They work with the class and the task from the examples of the decorators."""
    with LocalCluster(program["Inventory"], directory=tmp_path, nodes=1) as cluster:
        with octopii.BlockingWorker(cluster.client, program["count_words"]):
            for call in ON_INVENTORY:
                run_with_client(call, cluster.addresses[1], **program)


def test_examples_of_sql_commit(tmp_path) -> None:
    """Each of them leaves a row."""
    with LocalCluster(octopii.sql.SqliteStateMachine, directory=tmp_path, nodes=1) as cluster:
        for call in ON_SQL:
            asyncio.run(run_example(call, cluster.addresses[1]))
        with contextlib.closing(octopii.sql.connect(cluster.client)) as db:
            assert db.execute("SELECT count(*) FROM fruit").fetchall() == [(2,)]


@pytest.mark.parametrize("call", ELECTIONS)
def test_an_example_of_an_election_leads_until_the_end(call: str, tmp_path) -> None:
    """Its function runs, and the example ends when its node is closed."""
    with ThreadPoolExecutor() as threads, LocalCluster(directory=tmp_path, nodes=1) as cluster:
        node = cluster.leader if "Blocking" in call else cluster.leader.for_asyncio()
        running = threads.submit(asyncio.run, run_example(call, client=node))
        assert next(cluster.client.kv.watch("invoices/status")).value == b"sent"
        assert cluster.client.election("invoices").leader() == "web-1"
    assert isinstance(running.exception(), octopii.ShuttingDown)


@pytest.mark.parametrize("call", STANDALONE)
def test_a_standalone_example_runs(call: str, program, tmp_path, monkeypatch) -> None:
    """It needs no running cluster."""
    monkeypatch.chdir(tmp_path)
    with contextlib.closing(ReservedAddresses(1)) as reserved:
        asyncio.run(run_example(call, reserved.addresses[0], **program))


@pytest.mark.parametrize("call", ON_LOGS)
def test_an_example_of_the_log_runs(call: str, tmp_path, monkeypatch) -> None:
    """It works on an empty log."""

    async def run() -> None:
        if call.startswith("Async"):
            async with walrus.AsyncWalrus("log", consistency=walrus.AtLeastOnce(100)) as log:
                await run_example(call, log=log)
        else:
            with walrus.Walrus("log", consistency=walrus.AtLeastOnce(100)) as log:
                await run_example(call, log=log)

    monkeypatch.chdir(tmp_path)
    asyncio.run(run())


def test_the_example_of_a_migration_converts_a_snapshot() -> None:
    """Euros become cents."""

    class Wallet(octopii.Replicated):
        euros: int = 3

    wallet = asyncio.run(run_example("migrates"))["Wallet"]()
    restore_snapshot(wallet, version=1, data=memoryview(b"".join(SnapshotChunks(Wallet().snapshot()))))
    assert wallet.cents == 300


def test_examples_of_overrides_form_a_state_machine() -> None:
    """Together they store a user, restore the state and let the user expire."""
    names = [call.partition(".")[2] for call in OVERRIDES]
    body = {name: asyncio.run(run_example(call))[name] for name, call in zip(names, OVERRIDES)}
    presence = type("Presence", (octopii.StateMachine,), body)
    first, second = presence(), presence()
    first.last_seen = {}
    assert first.apply(b"ada") == b"OK"
    second.restore(memoryview(first.snapshot()()))
    assert second.query(b"ada") == b"online"
    second.clock.advance(301)
    second.compact()
    assert second.query(b"ada") == b"offline"
