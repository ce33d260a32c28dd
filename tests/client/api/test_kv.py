"""Keys of the built-in store on real nodes: every cluster has them, beside the user's state machine."""

import asyncio
from collections.abc import Callable

import pytest

from octopii import Conflict, TooLarge, TtlTooShort
from octopii.machines import CounterStateMachine
from octopii.store.messages import MAX_KEY_CHARACTERS, MAX_VALUE_BYTES
from octopii.testing.cluster import LocalCluster

StartCluster = Callable[..., LocalCluster]


@pytest.mark.slow
def test_every_client_and_node_has_the_keys(octopii_cluster: StartCluster) -> None:
    """What one writes, all read, also through followers, after a failure and after a restart from a snapshot."""
    cluster = octopii_cluster(CounterStateMachine)
    kv = cluster.client.kv
    assert cluster.client.propose(b"INC a") == b"1"
    revision = kv.put("config/limit", "10")
    for node in cluster.nodes.values():
        item = node.kv.get("config/limit")
        assert item is not None
        assert (item.value, item.revision) == (b"10", revision)
    follower = next(node for node in cluster.nodes.values() if not node.is_leader)
    assert follower.kv.put("config/limit", b"11", if_revision=revision) == revision + 1
    with pytest.raises(Conflict) as error:
        kv.put("config/limit", b"12", if_revision=revision)
    assert (error.value.key, error.value.revision) == ("config/limit", revision + 1)
    for node in cluster.nodes.values():
        node.force_snapshot()
    assert kv.put("config/other", "x", if_revision=0) == revision + 2
    cluster.restart(1, 2, 3)
    assert {key: item.value for key, item in kv.get_prefix("config/").items()} == {
        "config/limit": b"11",
        "config/other": b"x",
    }
    assert kv.delete("config/limit")
    assert not kv.delete("config/limit")
    assert kv.get("config/limit") is None
    assert cluster.client.query(b"GET a") == b"1"


def test_a_transaction_takes_effect_as_a_whole(octopii_cluster: StartCluster) -> None:
    """It conflicts if a key that it has read has changed, and does nothing if its block raises."""
    kv = octopii_cluster(CounterStateMachine, nodes=1).client.kv
    kv.put("a", "10")
    kv.put("b", "0")
    with kv.transaction() as tx:
        for key, change in (("a", -5), ("b", 5)):
            item = tx.get(key)
            assert item is not None
            tx.put(key, str(int(item.value) + change))
        changed = tx.get("a")
        assert changed is not None
        assert changed.value == b"5"
        tx.delete("b/old")
    assert tx.revision == kv.get_prefix("").revision
    assert [item.value for item in kv.get_prefix("").values()] == [b"5", b"5"]

    def commit_after(change: str, *, reads: str = "", prefix: str = "", puts: str = "") -> None:
        """Run a transaction while another client changes a key."""
        with kv.transaction() as tx:
            if reads:
                tx.get(reads)
            if prefix:
                assert len(tx.get_prefix(prefix)) == 0
            kv.put(change, "6")
            if puts:
                tx.put(puts, "never")

    with pytest.raises(Conflict, match="key 'a'"):
        commit_after("a", reads="a", puts="c")
    with pytest.raises(Conflict, match="begins with 'p/'"):
        commit_after("p/1", prefix="p/", puts="p/2")
    with pytest.raises(Conflict, match="key 'a'"):
        commit_after("a", reads="a")
    commit_after("a", reads="b")
    with pytest.raises(ZeroDivisionError), kv.transaction() as tx:
        tx.put("c", str(1 / 0))
    assert list(kv.get_prefix("")) == ["a", "b", "p/1"]


@pytest.mark.slow
def test_a_prefix_is_read_whole_or_in_pages(octopii_cluster: StartCluster) -> None:
    """Each page continues where the one before ended, and has the revision of the first."""
    kv = octopii_cluster(CounterStateMachine, nodes=1).client.kv
    names = [f"k/{number}" for number in range(5)]
    with kv.transaction() as tx:
        for name in names:
            tx.put(name, name)
    first = kv.get_prefix("k/", limit=2)
    kv.put("other", "")
    second = kv.get_prefix("k/", limit=2, start=first)
    third = kv.get_prefix("k/", limit=2, start=second)
    assert [list(page) for page in (first, second, third)] == [names[:2], names[2:4], names[4:]]
    assert [page.next for page in (first, second, third)] == [names[2], names[4], ""]
    assert first.revision == second.revision == third.revision == tx.revision
    assert len(kv.get_prefix("k/", start=third)) == 0
    assert list(kv.get_prefix("k/", start="k/3")) == names[3:]
    for number in range(5, 15):
        kv.put(f"k/{number}", bytes(MAX_VALUE_BYTES))
    assert len(kv.get_prefix("k/")) == 15  # more than one read returns


def test_wrong_arguments_are_refused_before_anything_is_sent(octopii_cluster: StartCluster) -> None:
    """Each error says what is allowed."""
    kv = octopii_cluster(CounterStateMachine, nodes=1).client.kv
    with pytest.raises(TooLarge, match="characters"):
        kv.put("k" * (MAX_KEY_CHARACTERS + 1), "")
    with pytest.raises(TooLarge, match=f"{MAX_VALUE_BYTES} allowed"):
        kv.put("k", bytes(MAX_VALUE_BYTES + 1))
    with pytest.raises(ValueError, match="at least one character"):
        kv.put("", "")
    with pytest.raises(ValueError, match="locks and elections"):
        kv.get("\0lock")
    with pytest.raises(TypeError, match="a key has to be a str"):
        kv.get(b"k")  # type: ignore[arg-type]
    with pytest.raises(ValueError, match="ttl has to be"):
        kv.put("k", "", ttl=0)
    with pytest.raises(ValueError, match="limit has to be"):
        kv.get_prefix("k", limit=0)
    with pytest.raises(ValueError, match="if_revision has to be"):
        kv.put("k", "", if_revision=-1)
    with pytest.raises(TtlTooShort, match="the minimum is 5 s") as error:
        kv.put("k", "", ttl=4.9)
    assert error.value.minimum == 5.0
    kv.put("k", bytes(MAX_VALUE_BYTES), ttl=5.0)
    tx = kv.transaction()
    for name in "abc":
        tx.put(name, bytes(MAX_VALUE_BYTES))
    with pytest.raises(TooLarge, match="max_command_bytes"):
        tx.commit()


async def read_and_write(cluster: LocalCluster) -> None:
    """The same calls for asyncio."""
    async with cluster.async_client() as client:
        kv = client.kv
        revision = await kv.put("a", "1")
        async with kv.transaction() as tx:
            item = await tx.get("a")
            assert item is not None
            assert item.revision == revision
            tx.put("b", item.value)
        assert list(await kv.get_prefix("")) == ["a", "b"]
        assert await kv.delete("b", if_revision=tx.revision)


def test_the_calls_exist_for_asyncio(octopii_cluster: StartCluster) -> None:
    """A client on an event loop reads, writes and uses transactions."""
    asyncio.run(read_and_write(octopii_cluster(CounterStateMachine, nodes=1)))


def test_a_transaction_is_committed_once(octopii_cluster: StartCluster) -> None:
    """After `commit`, the end of the block has nothing to do. After a conflict, the next block reads again."""
    kv = octopii_cluster(CounterStateMachine, nodes=1).client.kv
    with kv.transaction() as tx:
        assert tx.get("a") is None
        tx.put("a", "1")
        tx.commit()
    assert kv.get_prefix("a")["a"].revision == tx.revision
    with pytest.raises(Conflict), tx:  # noqa: PT012
        tx.get("a")
        kv.put("a", "2")
    with tx:
        assert tx.get("a") == kv.get("a")


def test_what_cannot_be_encoded_fails_in_the_caller(octopii_cluster: StartCluster) -> None:
    """Neither a client nor a node tries to send it."""
    cluster = octopii_cluster(CounterStateMachine, nodes=1)
    for caller in (cluster.client, cluster.leader):
        with pytest.raises(TypeError, match="the value of 'flag' has to be bytes or str, not bool"):
            caller.kv.put("flag", True)  # type: ignore[arg-type]
        with pytest.raises(OverflowError):
            caller.transfer_leader(1 << 64)
