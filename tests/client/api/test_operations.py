"""The blocking classes offer the calls of the asyncio classes, with the same signatures, types and documentation."""

import asyncio
import errno
import inspect
import re
from pathlib import Path
from typing import assert_type

import pytest
import uvloop

from octopii import BlockingClient, BlockingNode, Client, Config, NoLeader
from octopii.client.api.kv import BlockingKeyValueStore, BlockingTransaction, KeyValueStore, Transaction
from octopii.client.api.operations import AsyncOperations, BlockingOperations
from octopii.machines import KvStateMachine
from octopii.testing.cluster import LocalCluster
from octopii.typed import Method
from octopii.walrus import Walrus

TWINS = (
    (AsyncOperations, BlockingOperations),
    (KeyValueStore, BlockingKeyValueStore),
    (Transaction, BlockingTransaction),
)
GENERATORS = {"observe", "watch", "watch_prefix"}
CALLS = [
    (name, *classes)
    for classes in TWINS
    for name, value in vars(classes[0]).items()
    if not name.startswith("_") and (inspect.iscoroutinefunction(value) or name in GENERATORS)
]


def without_asyncio(method: object) -> list[str]:
    """Return the words of a docstring, except those in which twins differ."""
    return re.sub(r"await |async |Blocking", "", inspect.getdoc(method) or "").split()


@pytest.mark.parametrize(("name", "asynchronous", "threaded"), CALLS)
def test_a_blocking_call_looks_like_its_twin(name: str, asynchronous: type, threaded: type) -> None:
    """`help()` shows the same arguments and text for both, and the blocking one is no coroutine."""
    twin, blocking = getattr(asynchronous, name), getattr(threaded, name)
    assert inspect.signature(blocking).parameters == inspect.signature(twin).parameters
    assert without_asyncio(blocking) == without_asyncio(twin)
    assert inspect.getdoc(blocking)
    assert not inspect.iscoroutinefunction(blocking)


def checked_types(client: BlockingClient, method: Method[[str, int], list[int]]) -> None:
    """This is only type-checked. `mypy` reports wrong types, and missing errors for wrong arguments."""
    assert_type(client.propose("SET a 1", timeout=1.0), bytes)
    assert_type(client.is_learner_caught_up(4), bool)
    assert_type(client.call(method, "apple", 3), list[int])
    client.call(method, 3, "apple")  # type: ignore[arg-type]
    client.propose("SET a 1", consistency="stale")  # type: ignore[call-arg]


def test_a_client_whose_thread_cannot_start_says_why(monkeypatch: pytest.MonkeyPatch) -> None:
    """If no file descriptor is free, the call fails with this reason, and the next one tries again."""

    def fail() -> None:
        raise OSError(errno.EMFILE, "Too many open files")

    with BlockingClient("127.0.0.1:1") as client:
        with monkeypatch.context() as patched:
            patched.setattr(uvloop, "new_event_loop", fail)
            with pytest.raises(OSError, match="Too many open files"):
                client.propose("SET a 1")
        with pytest.raises(NoLeader):
            client.propose("SET a 1", timeout=0.01)


def test_a_client_knows_its_event_loop() -> None:
    """A client works again in the next `asyncio.run`. It refuses two event loops at the same time."""
    client = Client("127.0.0.1:1", timeout=0.01)

    async def use() -> None:
        with pytest.raises(NoLeader):
            await client.propose("SET a 1")

    async def use_in_other_loop() -> None:
        with pytest.raises(RuntimeError, match="belongs to another event loop"):
            await client.propose("SET a 1", timeout=5.0)

    async def use_in_both() -> None:
        await use()
        await asyncio.to_thread(asyncio.run, use_in_other_loop())

    asyncio.run(use())
    asyncio.run(use_in_both())
    asyncio.run(client.close())


def test_what_programs_hold_shows_its_state(tmp_path: Path) -> None:
    """The `repr` of a client, a node and a log has its address or directory, and its state."""
    with Walrus(tmp_path) as log:
        assert repr(log) == f"<Walrus {tmp_path}: open>"
    assert repr(log) == f"<Walrus {tmp_path}: closed>"
    node = BlockingNode(Config(node_id=7, bind_addr="127.0.0.1:5007"), KvStateMachine())
    assert repr(node) == "<BlockingNode 7 at 127.0.0.1:5007: not running>"
    assert repr(Client("a:1,b:2")) == "<Client of a:1, b:2: not connected>"
    with BlockingClient("a:1") as client:
        pass
    assert repr(client) == "<BlockingClient of a:1: closed>"


def test_a_batch_in_a_single_string_causes_a_warning(tmp_path: Path) -> None:
    """Each of its characters still becomes a command."""
    with LocalCluster(directory=tmp_path, nodes=1) as cluster:
        with pytest.warns(RuntimeWarning, match="commands is a string"):
            assert len(cluster.client.propose_batch("+++")) == 3
