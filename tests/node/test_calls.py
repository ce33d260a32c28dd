"""Calls from any event loop and thread: equal names, timeouts, cancellation, and errors."""

import asyncio
import inspect
import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

from octopii import (
    ApplyFailed,
    BlockingClient,
    BlockingNode,
    CallTimeout,
    Client,
    CommandError,
    ConfigError,
    NotApplied,
    OctopiiNode,
    OctopiiRuntime,
    OutcomeUnknown,
    ResultNotKept,
    ShuttingDown,
    StateMachine,
    TooLarge,
    TypedStateMachine,
    command,
)
from octopii.errors import LogInUse
from octopii.node import add_learner
from octopii.state_machine import as_bytes
from tests.node.cluster import TIMEOUT, Cluster, running, term_of
from tests.node.gate import Gate
from tests.support.waiting import until

pytestmark = pytest.mark.integration


class Typed(TypedStateMachine, transactional=False):
    """Has one command with an argument of any length."""

    def __init__(self) -> None:
        self.text = ""

    @command
    def put(self, text: str) -> None:
        """Store the argument."""
        self.text = text


class Wide(StateMachine):
    """Returns results of any length."""

    def apply(self, command: bytes) -> bytes:
        """Return this number of bytes."""
        if not command.isdigit():
            raise CommandError("a number of bytes")
        return b"a" * int(command)

    def query(self, command: bytes) -> bytes:
        """Return this number of bytes."""
        return b"q" * int(command)

    def snapshot(self) -> bytes:
        """Return nothing, because there is no state."""
        return b""

    def restore(self, data: memoryview) -> None:
        """Restore nothing."""


def test_many_long_results_at_once_all_arrive(tmp_path: Path) -> None:
    """Together they exceed a frame. A single one that does is an error, and does not affect the others."""

    async def body() -> None:
        async with running(tmp_path, 1, state_machine=Wide) as cluster, Client([*cluster.addresses.values()]) as client:
            for call, letter, error in ((client.propose, b"a", ResultNotKept), (client.query, b"q", ApplyFailed)):
                results = await asyncio.gather(*[call(b"%d" % (64 << 10), timeout=TIMEOUT) for _ in range(400)])
                assert results == [letter * (64 << 10)] * 400
                with pytest.raises(error, match="17825792 bytes"):
                    await call(b"%d" % (17 << 20), timeout=TIMEOUT)

    asyncio.run(body())


def methods(kind: type) -> dict[str, Callable[..., Any]]:
    """Return the public methods of a class, with the inherited ones."""
    return {name: value for name, value in inspect.getmembers(kind, inspect.isfunction) if name[0] != "_"}


def properties(kind: type) -> set[str]:
    """Return the public properties of a class."""
    return {name for name, value in inspect.getmembers(kind) if isinstance(value, property) and name[0] != "_"}


@pytest.mark.parametrize(("plain", "blocking"), [(OctopiiNode, BlockingNode), (Client, BlockingClient)])
def test_blocking_and_async_have_the_same_names_and_signatures(plain: type, blocking: type) -> None:
    """Both have the same methods, arguments, defaults, result types and properties. Only a loop can be blocked."""
    assert methods(plain).keys() == methods(blocking).keys() - {"for_asyncio"}
    for name, method in methods(plain).items():
        signature, twin = inspect.signature(method), inspect.signature(methods(blocking)[name])
        assert {key: each for key, each in signature.parameters.items() if key != "max_blocked"} == twin.parameters, (
            name
        )
        result, blocking_result = str(signature.return_annotation), str(twin.return_annotation)
        assert "Generator" in result or result == blocking_result.replace("Blocking", ""), name
        assert not inspect.iscoroutinefunction(methods(blocking)[name]), name
    assert properties(plain) == properties(blocking)


def test_nodes_and_clients_share_the_calls() -> None:
    """Clients have all calls of nodes, with the same names and arguments."""
    own = {"start", "shutdown"}
    for name, method in methods(OctopiiNode).items():
        if name not in own:
            assert inspect.signature(method) == inspect.signature(methods(Client)[name]), name


def test_every_call_takes_a_timeout() -> None:
    """Each call has the keyword `timeout`, with the default None. For `call`, `options` sets it; two never end.

    The arguments of `enqueue` belong to the task, whose own `timeout` is that of its jobs.
    """
    for name, method in methods(OctopiiNode).items():
        if name not in ("start", "shutdown", "call", "enqueue", "observe", "election"):
            timeout = inspect.signature(method).parameters["timeout"]
            assert timeout.kind is inspect.Parameter.KEYWORD_ONLY, name
            assert timeout.default is None, name


def test_a_call_that_takes_too_long_has_an_unknown_outcome_and_may_count(tmp_path: Path) -> None:
    """If `apply` hangs, the call raises `CallTimeout`, which is a `TimeoutError`. It is applied once later."""

    async def play() -> None:
        cluster = Cluster(tmp_path, 1, state_machine=Gate)
        await cluster.start()
        node = await cluster.leader()
        state_machine = cluster.machines[1]
        assert isinstance(state_machine, Gate)
        assert await node.propose(b"one", timeout=TIMEOUT) == b"1"
        with pytest.raises(CallTimeout) as caught:
            await node.propose(b"hold", timeout=0.3)
        assert isinstance(caught.value, TimeoutError)
        assert isinstance(caught.value, OutcomeUnknown)
        state_machine.gate.set()
        assert await node.query(b"", timeout=TIMEOUT) == b"2"
        assert await node.propose(b"three", timeout=TIMEOUT) == b"3"
        await cluster.stop()

    asyncio.run(play())


def test_a_cancelled_call_counts_at_most_once_and_harms_nobody(tmp_path: Path) -> None:
    """Its outcome is unknown, and other calls continue."""

    async def play() -> None:
        cluster = Cluster(tmp_path, 1, state_machine=Gate)
        await cluster.start()
        node = await cluster.leader()
        state_machine = cluster.machines[1]
        assert isinstance(state_machine, Gate)
        task = asyncio.create_task(node.propose(b"hold", timeout=TIMEOUT))
        await until(state_machine.entered.is_set, "apply has the command")
        others = [asyncio.create_task(node.propose(b"x", timeout=TIMEOUT)) for _ in range(10)]
        task.cancel()
        with pytest.raises(asyncio.CancelledError):
            await task
        state_machine.gate.set()
        assert sorted(await asyncio.gather(*others), key=int) == [b"%d" % n for n in range(2, 12)]
        gone = asyncio.create_task(node.propose(b"x"))
        gone.cancel()  # before it has begun
        with pytest.raises(asyncio.CancelledError):
            await gone
        assert int(await node.query(b"", timeout=TIMEOUT)) == 11
        await cluster.stop()

    asyncio.run(play())


def test_calls_from_several_loops_and_threads_at_once(tmp_path: Path) -> None:
    """Calls from several event loops, and from clients in threads, all succeed."""

    async def play() -> None:
        async with running(tmp_path, state_machine=Gate) as cluster:
            node = await cluster.leader()
            nodes = list(cluster.nodes.values())

            def in_a_loop_of_its_own(number: int) -> list[bytes]:
                async def ask() -> list[bytes]:
                    return await asyncio.gather(*(nodes[number % 3].propose(b"x", timeout=TIMEOUT) for _ in range(50)))

                return asyncio.run(ask())

            def with_a_client(_number: int) -> list[bytes]:
                with BlockingClient(list(cluster.addresses.values())) as client:
                    return [client.propose(b"x", timeout=TIMEOUT) for _ in range(20)]

            before = int(await node.query(b"", timeout=TIMEOUT))
            loop = asyncio.get_running_loop()
            with ThreadPoolExecutor(6) as threads:
                elsewhere = [loop.run_in_executor(threads, in_a_loop_of_its_own, number) for number in range(3)]
                elsewhere += [loop.run_in_executor(threads, with_a_client, number) for number in range(3)]
                here = await asyncio.gather(*(node.propose(b"x", timeout=TIMEOUT) for _ in range(50)))
                results = [result for part in await asyncio.gather(*elsewhere) for result in part] + here
            assert len(results) == len(set(results)) == 3 * 50 + 3 * 20 + 50
            assert int(await node.query(b"", timeout=TIMEOUT)) == before + len(results)

    asyncio.run(play())


def test_a_program_without_asyncio(tmp_path: Path) -> None:
    """`OctopiiRuntime` runs blocking nodes that create a cluster, accept calls from threads, and stop with it."""
    cluster = Cluster(tmp_path)
    before = threading.active_count()
    with OctopiiRuntime(worker_threads=2) as runtime:
        nodes = [runtime.node(cluster.config(node_id), Gate()) for node_id in cluster.addresses]
        for node in nodes:
            node.start()
        with ThreadPoolExecutor(12) as threads:
            results = list(threads.map(lambda n: nodes[n % 3].propose(b"x", timeout=TIMEOUT), range(60)))
        assert sorted(map(int, results)) == list(range(1, 61))
        assert all(node.query(b"", timeout=TIMEOUT) == b"60" for node in nodes)
        assert sum(node.is_leader for node in nodes) == 1
        assert {node.id for node in nodes} == {1, 2, 3}
        assert sorted(nodes[1].conf_state.voters) == [1, 2, 3]
    assert threading.active_count() == before
    with pytest.raises(ShuttingDown):
        nodes[0].propose(b"x")


def test_blocking_calls_time_out(tmp_path: Path) -> None:
    """A blocking call raises an error at its timeout, even if the cluster does nothing."""
    cluster = Cluster(tmp_path)
    with BlockingNode(cluster.config(1), Gate()) as node:
        with pytest.raises(NotApplied):
            node.propose(b"x", timeout=0.2)
        with BlockingClient(cluster.addresses[1]) as client, pytest.raises(NotApplied):
            client.propose(b"x", timeout=0.2)


def test_before_the_start_and_after_the_end_calls_are_refused(tmp_path: Path) -> None:
    """A node that is not running raises `ShuttingDown`. It can be shut down twice, which ends open calls."""

    async def play() -> None:
        cluster = Cluster(tmp_path, 1, state_machine=Gate)
        state_machine = Gate()
        node = OctopiiNode(cluster.config(1), state_machine)
        with pytest.raises(ShuttingDown):
            await node.propose(b"x")
        await node.shutdown()
        await node.start()
        assert await node.propose(b"x", timeout=TIMEOUT) == b"1"
        held = asyncio.create_task(node.propose(b"hold", timeout=TIMEOUT))
        await until(state_machine.entered.is_set, "apply has the command")
        ending = asyncio.create_task(node.shutdown())
        with pytest.raises((ShuttingDown, OutcomeUnknown)):
            await held
        state_machine.gate.set()
        await ending
        await node.shutdown()
        for call in (node.propose(b"x"), node.query(b""), node.read_index(), node.node_status()):
            with pytest.raises(ShuttingDown):
                await call
        with pytest.raises(ShuttingDown):
            _ = node.status
        client = Client(cluster.addresses[1])
        await client.close()
        with pytest.raises(ShuttingDown):
            await client.propose(b"x")

    asyncio.run(play())


def test_what_can_be_refused_at_once_is(tmp_path: Path) -> None:
    """Large commands, unknown consistencies, wrong types and impossible changes have their own errors."""

    async def play() -> None:
        async with running(tmp_path, max_command_bytes=1000, max_batch_bytes=4000) as cluster:
            node = next(node for node in cluster.nodes.values() if not node.is_leader)
            async with Client(list(cluster.addresses.values())) as client:
                asked: tuple[OctopiiNode | Client, ...] = (node, client)
                for one in asked:
                    with pytest.raises(TooLarge):
                        await one.propose(b"SET big " + bytes(2000), timeout=TIMEOUT)
                    with pytest.raises(TooLarge):
                        await one.propose_batch([b"SET big " + bytes(900)] * 10, timeout=TIMEOUT)
                    with pytest.raises(ValueError, match="consistency"):
                        await one.query(b"GET a", consistency="eventual")  # type: ignore[arg-type]
                    with pytest.raises(TypeError):
                        await one.propose(5)  # type: ignore[arg-type]
                    with pytest.raises(CommandError):
                        await one.propose(b"NONSENSE", timeout=TIMEOUT)
                    with pytest.raises(ConfigError):
                        await one.promote_learner(9, timeout=TIMEOUT)
                    with pytest.raises(ConfigError):
                        await one.change_membership([add_learner(2, "127.0.0.1:1")], timeout=TIMEOUT)
                    assert await one.propose(b"SET small yes", timeout=TIMEOUT) == b"OK"
                    assert await one.propose_batch([], timeout=TIMEOUT) == []
                    together = [one.propose(b"SET big " + bytes(900), timeout=TIMEOUT) for _ in range(20)]
                    assert await asyncio.gather(*together) == [b"OK"] * 20

    asyncio.run(play())


@pytest.mark.parametrize(("timeout", "error"), [("5", TypeError), (True, TypeError), (float("nan"), ValueError)])
def test_a_timeout_that_is_no_number_is_refused_and_harms_nobody(
    tmp_path: Path, timeout: Any, error: type[Exception]
) -> None:
    """Only this call fails, and others of the same node or client continue."""

    async def ask(calls: OctopiiNode | Client) -> None:
        wrong = [calls.propose(b"x", timeout=timeout), calls.query(b"", timeout=timeout)]
        right = calls.propose(b"x", timeout=TIMEOUT)
        *refused, result = await asyncio.gather(*wrong, right, return_exceptions=True)
        with pytest.raises(error):
            await calls.read_index(timeout=timeout)
        assert [type(each) for each in refused] == [error] * 2
        assert isinstance(result, bytes)

    async def main() -> None:
        async with running(tmp_path, 1, state_machine=Gate) as cluster:
            node = await cluster.leader()
            await ask(node)
            async with Client(node.address) as client:
                await ask(client)
            with BlockingClient(node.address) as plain, pytest.raises(error):
                plain.propose(b"x", timeout=timeout)
            assert node.failure is None

    asyncio.run(main())


def test_what_is_too_large_for_the_nodes_is_not_sent_by_clients(tmp_path: Path) -> None:
    """The client raises the error before it sends the call. Its connection and other calls continue."""
    big = bytes(20_000_000)

    async def play() -> None:
        async with running(tmp_path) as cluster, Client(list(cluster.addresses.values())) as client:
            assert await client.propose(b"SET a 1", timeout=TIMEOUT) == b"OK"
            for call, limit in (
                (client.propose(big, timeout=TIMEOUT), "max_command_bytes = 1048576"),
                (client.query(b"GET " + big, timeout=TIMEOUT), "max_command_bytes = 1048576"),
                (client.call(Typed.put.options(timeout=TIMEOUT), big.decode()), "max_command_bytes = 1048576"),
                (client.propose_batch([bytes(1_000_000)] * 5, timeout=TIMEOUT), "max_batch_bytes = 4194304"),
            ):
                beside = asyncio.ensure_future(client.propose(b"SET b 2", timeout=TIMEOUT))
                with pytest.raises(TooLarge, match=limit):
                    await call
                assert await beside == b"OK"

            def block() -> None:
                with BlockingClient(list(cluster.addresses.values())) as client:
                    with pytest.raises(TooLarge):
                        client.propose(big, timeout=TIMEOUT)
                    with pytest.raises(TooLarge):
                        client.propose_batch([bytes(1_000_000)] * 17, timeout=TIMEOUT)
                    with pytest.raises(TooLarge):
                        client.query(big, timeout=TIMEOUT)

            await asyncio.to_thread(block)

    asyncio.run(play())


def test_a_port_or_directory_in_use_is_an_error_of_the_start(tmp_path: Path) -> None:
    """A port in use raises `OSError`, and a directory in use `LogInUse`. The first node continues."""

    async def play() -> None:
        cluster = Cluster(tmp_path, 1)
        await cluster.start()
        node = await cluster.leader()
        await node.propose(b"SET a 1", timeout=TIMEOUT)
        threads = threading.active_count()
        with pytest.raises(OSError, match=r"[Aa]ddress already in use"):
            await OctopiiNode(cluster.config(1, data_dir=str(tmp_path / "other")), Gate()).start()
        with pytest.raises(LogInUse, match=r"several workers .* octopii serve .* Client"):
            await OctopiiNode(cluster.config(1, bind_addr="127.0.0.1:0"), Gate()).start()
        await until(lambda: threading.active_count() == threads, "the failed nodes' threads end")
        assert await node.query(b"GET a", timeout=TIMEOUT) == b"1"
        await cluster.stop()

    asyncio.run(play())


def test_leadership_moves_when_told_to(tmp_path: Path) -> None:
    """`transfer_leader` returns when the other node leads. `campaign` does not replace a healthy leader."""

    async def play() -> None:
        async with running(tmp_path) as cluster:
            old = await cluster.leader()
            new, third = (node for node in cluster.nodes.values() if node.id != old.id)
            await third.transfer_leader(new.id, timeout=TIMEOUT)
            await until(lambda: new.is_leader and not old.is_leader, "the other leads")
            await old.transfer_leader(old.id, timeout=TIMEOUT)
            await until(lambda: old.is_leader, "and back")

            with pytest.raises(NotApplied):
                await third.transfer_leader(77, timeout=TIMEOUT)
            term = term_of(old)
            await third.campaign(timeout=TIMEOUT)
            await old.propose(b"SET still leading", timeout=TIMEOUT)
            assert old.is_leader
            assert term_of(old) == term

    asyncio.run(play())


def test_a_subclass_of_bytes_is_a_command_like_any_other() -> None:
    """It is converted to plain bytes, because the codec accepts nothing else."""

    class Tagged(bytes):
        pass

    for given in (Tagged(b"x"), bytearray(b"x"), memoryview(b"x"), "x", b"x"):
        assert as_bytes(given) == b"x"
        assert type(as_bytes(given)) is bytes
