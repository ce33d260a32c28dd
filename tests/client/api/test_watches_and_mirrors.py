"""Watches and mirrors of keys on real clusters."""

import asyncio
import itertools
import shutil
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from octopii import FutureRevision, NotApplied, OutcomeUnknown, RevisionCompacted, ShuttingDown, TooLarge, WrongCluster
from octopii.machines import KvStateMachine
from octopii.store.messages import MAX_VALUE_BYTES, Change
from octopii.store.store import StoreLimits
from octopii.testing.cluster import LocalCluster
from octopii.wire.subscriptions import WINDOW_BYTES
from tests.support.waiting import until, wait_until

pytestmark = pytest.mark.integration

StartCluster = Callable[..., LocalCluster]


def take(events: object, count: int) -> list[tuple[str, str, bytes | None]]:
    """Return type, key and value of the next events."""
    return [(event.type, event.key, event.value) for event in itertools.islice(events, count)]  # type: ignore[call-overload]


def test_a_watch_begins_with_what_is_there(octopii_cluster: StartCluster) -> None:
    """The present items come in the order of their revisions, and then each change. Other keys do not matter."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    for caller in (cluster.client, cluster.leader):
        kv = caller.kv
        for key in ("c/b", "c/a", "d"):
            kv.put(key, key)
        events, one = kv.watch_prefix("c/"), kv.watch("c/a")
        assert take(events, 2) == [("put", "c/b", b"c/b"), ("put", "c/a", b"c/a")]
        assert take(one, 1) == [("put", "c/a", b"c/a")]
        kv.put("d", "2")
        with kv.transaction() as tx:
            tx.put("c/c", "3")
            tx.delete("c/a")
        assert take(events, 2) == [("put", "c/c", b"3"), ("delete", "c/a", None)]
        assert take(one, 1) == [("delete", "c/a", None)]
        kv.delete("c/b")
        assert take(events, 1) == [("delete", "c/b", None)]
        kv.delete("c/c")
        events.close()
        one.close()


def test_a_watch_misses_nothing_when_nodes_fail(octopii_cluster: StartCluster) -> None:
    """Two watches see the same changes, one of them from the middle of a transaction on."""
    cluster = octopii_cluster(KvStateMachine)

    async def main() -> None:
        async with cluster.async_client() as client, cluster.async_client() as writer:
            first = await writer.kv.put("n/0", "0")
            seen = list[Change]()

            async def follow() -> None:
                async for event in client.kv.watch_prefix("n/", after=first - 1):
                    seen.append(event)
                    if event.value == b"last":
                        return

            following = asyncio.create_task(follow())
            for number in range(1, 60):
                await writer.kv.put(f"n/{number % 7}", str(number))
                if number == 20:
                    cluster.kill_leader()
                elif number == 40:
                    cluster.restart()
                    node = next(node for node in cluster.nodes.values() if not node.is_leader)
                    await writer.transfer_leader(node.id, timeout=20.0)
            await writer.kv.put("n/end", "last")
            async with asyncio.timeout(20):
                await following
            assert [event.value for event in seen] == [b"%d" % number for number in range(60)] + [b"last"]
            assert [event.revision for event in seen] == sorted({event.revision for event in seen})

    asyncio.run(main())


def test_a_mirror_follows_the_keys(octopii_cluster: StartCluster) -> None:
    """It is an ordinary mapping. After its end, reads raise an error instead of old values."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    cluster.client.kv.put("flags/a", "on")

    async def main() -> None:
        async with cluster.async_client() as client, await client.kv.mirror("flags/") as flags:
            assert dict(flags) == {"flags/a": b"on"}
            revision = await client.kv.put("flags/b", "off")
            await until(lambda: flags.revision >= revision, "the mirror has the change")
            assert flags["flags/b"] == b"off"
        with pytest.raises(ShuttingDown):
            flags.get("flags/a")

    asyncio.run(main())
    with cluster.leader.kv.mirror("flags/") as flags:
        assert dict(flags) == {"flags/a": b"on", "flags/b": b"off"}
        cluster.client.kv.delete("flags/a")
        wait_until(lambda: "flags/a" not in flags, "the mirror has the change")
    with pytest.raises(ShuttingDown):
        len(flags)


def test_revisions_that_no_node_has(octopii_cluster: StartCluster) -> None:
    """One from the future and one that is no longer kept are different errors, with what is available."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    kv = cluster.client.kv
    revision = kv.put("a", "1")
    with pytest.raises(FutureRevision) as future:
        next(kv.watch("a", after=revision + 1))
    assert future.value.newest == revision
    with pytest.raises(RevisionCompacted) as compacted:
        next(kv.watch("a", after=0))
    assert compacted.value.oldest < revision
    assert next(kv.watch("a", after=compacted.value.oldest)).revision == revision


def test_a_replaced_cluster_ends_watches_and_mirrors(tmp_path: Path) -> None:
    """A new cluster at the old address has other data, so they raise `WrongCluster` instead of waiting for ever."""
    with LocalCluster(KvStateMachine, directory=tmp_path / "data", nodes=1) as cluster:
        cluster.client.kv.put("a", "1")
        events, mirror = cluster.client.kv.watch("a"), cluster.client.kv.mirror("")
        assert next(events).value == b"1"
        cluster.nodes.pop(1).shutdown()
        shutil.rmtree(tmp_path / "data")
        cluster.restart()
        with pytest.raises(WrongCluster):
            next(events)
        with pytest.raises(WrongCluster):
            wait_until(lambda: not mirror, "the mirror has noticed")
        mirror.close()


def test_a_mirror_that_has_fallen_behind_reads_the_keys_again(octopii_cluster: StartCluster) -> None:
    """The history no longer has what it has missed, among that a deletion."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    kv = cluster.client.kv
    kv.put("flags/old", "on")

    async def main() -> None:
        async with cluster.async_client() as client, await client.kv.mirror("flags/") as flags:
            for _ in range(2 + WINDOW_BYTES // MAX_VALUE_BYTES):  # these calls block the mirror's event loop
                kv.put("flags/new", bytes(MAX_VALUE_BYTES))
            kv.delete("flags/old")
            for _ in range(1 + StoreLimits().history_bytes // MAX_VALUE_BYTES):
                kv.put("other", bytes(MAX_VALUE_BYTES))
            kv.put("flags/new", "on")
            await until(lambda: flags.get("flags/new") == b"on", "the mirror has the change")
            assert list(flags) == ["flags/new"]

    asyncio.run(main())


def test_the_items_of_a_mirror_belong_to_one_revision(octopii_cluster: StartCluster) -> None:
    """A key may be deleted while a loop goes through them."""
    kv = octopii_cluster(KvStateMachine, nodes=1).client.kv
    kv.put("a", "1")
    kv.put("b", "2")
    with kv.mirror("") as mirror:
        items, values = iter(mirror.items()), iter(mirror.values())
        assert (next(items), next(values)) == (("a", b"1"), b"1")
        kv.delete("b")
        wait_until(lambda: "b" not in mirror, "the mirror has the change")
        assert (next(items), next(values)) == (("b", b"2"), b"2")


def test_a_mirror_can_be_closed_at_once(octopii_cluster: StartCluster) -> None:
    """It has ended then, and its error does not grow with each read."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)

    async def main() -> None:
        async with cluster.async_client() as client:
            mirror = await client.kv.mirror("")
            await mirror.close()
            depths = set()
            for _ in range(2):
                with pytest.raises(ShuttingDown) as error:
                    len(mirror)
                depths.add(len(error.traceback))
            assert len(depths) == 1

    asyncio.run(main())


@pytest.mark.parametrize(("prefix", "after"), [("a", 1 << 64), ("\udc80", 1), ("a" * 2000, 1)], ids=range(3))
def test_a_watch_that_cannot_be_sent_is_refused(octopii_cluster: StartCluster, prefix: str, after: int) -> None:
    """The caller gets the error, and the client or node goes on."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    for caller in (cluster.client, cluster.leader):
        with pytest.raises((ValueError, TooLarge)):
            next(caller.kv.watch_prefix(prefix, after=after, timeout=2.0))
        caller.kv.put("a", "1")


def test_a_mirror_starts_in_a_block_or_in_a_task(octopii_cluster: StartCluster) -> None:
    """`async with` needs no `await`, and closes the mirror. A task can run the call, and can be cancelled."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)

    async def main() -> None:
        async with cluster.async_client() as client:
            async with client.kv.mirror("flags/") as flags:
                await flags.catch_up()
                await flags.catch_up(await client.kv.put("flags/a", "on"))
                assert dict(flags) == {"flags/a": b"on"}
            with pytest.raises(ShuttingDown):
                await flags.catch_up(0)
            async with await asyncio.create_task(client.kv.mirror("flags/")) as flags:
                assert dict(flags) == {"flags/a": b"on"}
            task = asyncio.create_task(client.kv.mirror(""))
            task.cancel()
            with pytest.raises(asyncio.CancelledError):
                await task

    asyncio.run(main())


def test_a_mirror_catches_up_with_any_write(octopii_cluster: StartCluster) -> None:
    """Threads read their own puts and deletions. A revision may be that of another key, but not one of the future."""
    cluster = octopii_cluster(KvStateMachine, nodes=3)
    kv = cluster.client.kv

    def write(key: str) -> None:
        for _ in range(10):
            flags.catch_up(kv.put(key, "on"))
            assert key in flags
            kv.delete(key)
            flags.catch_up()
            assert key not in flags

    follower = next(node for node in cluster.nodes.values() if node is not cluster.leader)
    with follower.kv.mirror("flags/") as flags, ThreadPoolExecutor(3) as pool:
        list(pool.map(write, ["flags/a", "flags/b", "flags/c"]))
        flags.catch_up(revision := kv.put("other", "1"))
        assert (flags.revision, dict(flags)) == (revision, {})
        with pytest.raises(FutureRevision):
            flags.catch_up(revision + 1)
        with pytest.raises(ValueError, match="not True"):
            flags.catch_up(kv.delete("other"))


def test_a_quiet_mirror_catches_up_beyond_the_history(octopii_cluster: StartCluster) -> None:
    """Only other keys have changed, and more often than the store remembers."""
    kv = octopii_cluster(KvStateMachine, nodes=1).client.kv
    kv.put("flags/a", "on")
    with kv.mirror("flags/") as flags:
        for _ in range(2 + StoreLimits().history_bytes // MAX_VALUE_BYTES):
            revision = kv.put("other", bytes(MAX_VALUE_BYTES))
        flags.catch_up()
        assert (flags.revision, dict(flags)) == (revision, {"flags/a": b"on"})


def test_a_mirror_cannot_catch_up_without_its_cluster(octopii_cluster: StartCluster) -> None:
    """The call ends with its timeout, and the mirror keeps its values. A revision that it has needs no cluster."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    revision = cluster.client.kv.put("a", "1")
    with cluster.client.kv.mirror("") as mirror:
        cluster.kill_leader()
        with pytest.raises((NotApplied, OutcomeUnknown)):
            mirror.catch_up(timeout=0.05)
        mirror.catch_up(revision)
        assert dict(mirror) == {"a": b"1"}
