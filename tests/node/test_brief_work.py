"""Brief work of the built-in store runs on the node's thread; the user's code and everything behind it never does."""

import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii.jobs.messages import GetJobStatus
from octopii.machines import KvStateMachine
from octopii.node.workers import MAX_BRIEF_BYTES, MAX_BRIEF_COMMANDS, MAX_BRIEF_LEASE_KEYS, MAX_SHALLOW_BYTES, is_brief
from octopii.raft import Entry, EntryKind
from octopii.replica.apply.work import ApplyWork, ObserveWork, QueryWork
from octopii.store.built_in import BuiltInState
from octopii.store.messages import (
    CheckReads,
    EndLeases,
    GetKey,
    GetPrefix,
    KeyChange,
    PrefixRead,
    Write,
    decode_command,
    encode,
)
from octopii.store.store import Lease, Store
from octopii.wire.entries import (
    CommandBatch,
    Compact,
    ConditionalStoreBatch,
    EntryPayload,
    ReplicatedTime,
    StoreBatch,
    encode_entry,
)
from tests.node.cluster import TIMEOUT
from tests.node.internals import node_driver
from tests.support.waiting import wait_until


def work(*items):
    payload = EntryPayload(ReplicatedTime(), list(items))
    return ApplyWork([Entry(1, 5, EntryKind.NORMAL, encode_entry(payload))], {}, {5: payload})


def batch(kind, *commands):
    return kind(session=1, base_sequence=0, acked=0, commands=list(commands))


def put(value=b"x", **fields):
    return encode(Write([KeyChange("key", value)], **fields))


def test_only_a_few_small_calls_of_the_store_are_brief():
    """Anything else may take long, or run code of the user."""
    store, puts, get = BuiltInState().store, [put()] * MAX_BRIEF_COMMANDS, encode(GetKey("key"))
    assert is_brief(work(batch(StoreBatch, *puts)), store)
    assert is_brief(QueryWork(1, [get] * MAX_BRIEF_COMMANDS, for_store=True), store)
    assert is_brief(ObserveWork([get], 1.0, for_store=True), store)
    for other in (
        ObserveWork([get], 1.0, for_store=False),
        ObserveWork([get, encode(GetPrefix("a/"))], 1.0, for_store=True),
        QueryWork(1, [get] * (MAX_BRIEF_COMMANDS + 1), for_store=True),
        QueryWork(1, [get]),
        QueryWork(1, [b"x"], for_store=True),
        work(batch(StoreBatch, *puts), batch(StoreBatch, put())),
        work(batch(StoreBatch, put(bytes(MAX_BRIEF_BYTES)))),
        work(batch(StoreBatch, put()), batch(CommandBatch, put())),
        work(batch(StoreBatch, put()), Compact()),
        work(batch(StoreBatch, b"x")),
        work(batch(ConditionalStoreBatch, put())),
        ApplyWork(work(batch(StoreBatch, put())).entries, {}),
    ):
        assert not is_brief(other, store), other


def test_a_call_whose_work_grows_with_the_store_is_not_brief():
    """Its size says nothing about that."""
    store, prefixes = BuiltInState().store, [PrefixRead("a/", 1_000_000, 1)]
    for lease, count in ((1, MAX_BRIEF_LEASE_KEYS), (2, MAX_BRIEF_LEASE_KEYS + 1)):
        store._leases[lease] = Lease(1.0, set(map(str, range(count))))
    assert is_brief(work(batch(StoreBatch, encode(EndLeases([1])))), store)
    for command in (put(prefixes=prefixes), *(encode(EndLeases(leases)) for leases in ([2], [1, 2], []))):
        assert not is_brief(work(batch(StoreBatch, put(), command)), store)
    for query in (GetPrefix("a/"), CheckReads([], prefixes), GetJobStatus()):
        assert not is_brief(QueryWork(1, [encode(GetKey("key")), encode(query)], for_store=True), store)


@pytest.fixture
def threads(monkeypatch):
    """The names of the threads on which the store has applied commands."""
    names, apply = [], BuiltInState.apply

    def recording(store, *arguments):
        names.append(threading.current_thread().name)
        return apply(store, *arguments)

    monkeypatch.setattr(BuiltInState, "apply", recording)
    return names


def test_a_put_needs_no_other_thread_but_waits_for_a_command_before_it(octopii_cluster, threads):
    """While the apply thread is busy, the put queues behind its work item, and the node still answers."""
    began, may_end = threading.Event(), threading.Event()

    class Waiting(KvStateMachine):
        def apply(self, command):
            began.set()
            may_end.wait(TIMEOUT)
            return b"%d" % len(threads)

    node = octopii_cluster(Waiting, nodes=1).leader
    wait_until(lambda: node.kv.put("a", "1") and not threads[-1].endswith("-apply"), "a put is brief")
    before, pipeline = len(threads), node_driver(node).replica.core.pipeline
    with ThreadPoolExecutor(2) as pool:
        command = pool.submit(node.propose, b"wait")
        assert began.wait(TIMEOUT)
        index = pipeline.dispatched_index
        written = pool.submit(node.kv.put, "a", "2")
        wait_until(lambda: pipeline.dispatched_index > index, "the put is committed")
        assert node.status
        may_end.set()
        assert command.result() == b"%d" % before
        assert written.result() == node.kv.get("a").revision
    assert threads[before].endswith("-apply")


def test_small_calls_that_touch_many_keys_leave_the_thread_of_the_node_free(octopii_cluster, monkeypatch):
    """It sends the heartbeats, and a prefix may have a million keys."""
    names, below = [], Store._below

    def recording(store, *arguments):
        names.append(threading.current_thread().name)
        return below(store, *arguments)

    monkeypatch.setattr(Store, "_below", recording)
    node = octopii_cluster(KvStateMachine, nodes=1).leader
    for _ in range(5):
        node.kv.put("a/1", "1")
        assert list(node.kv.get_prefix("a/")) == ["a/1"]
    assert names
    assert all(name.endswith("-apply") for name in names)


def test_a_command_that_may_be_too_deep_for_the_nodes_thread_is_not_brief():
    """The decoder skips an unknown field by recursion, and the other members do that with more of the stack."""
    store, plain = BuiltInState().store, put()
    with_unknown_field = bytes([plain[0] + 1]) + plain[1:] + b"\x91" * MAX_SHALLOW_BYTES + b"\x90"
    assert decode_command(with_unknown_field) == decode_command(plain)
    assert not is_brief(work(batch(StoreBatch, with_unknown_field)), store)


def test_a_put_of_a_longer_value_is_brief():
    assert is_brief(work(batch(StoreBatch, put(b"\x91" * MAX_SHALLOW_BYTES))), BuiltInState().store)
