"""Small jobs of the built-in store run on the node's thread; the user's code and everything behind it never do."""

import asyncio
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii.machines import KvStateMachine
from octopii.node.workers import MAX_BRIEF_BYTES, MAX_BRIEF_COMMANDS, is_brief
from octopii.raft import Entry, EntryKind
from octopii.replica.apply.jobs import ApplyJob, QueryJob
from octopii.store.store import Store
from octopii.wire.entries import CommandBatch, Compact, EntryPayload, ReplicatedTime, StoreBatch, encode_entry
from tests.node.cluster import TIMEOUT, until
from tests.node.internals import node_driver


def job(*items):
    payload = EntryPayload(ReplicatedTime(), list(items))
    return ApplyJob([Entry(1, 5, EntryKind.NORMAL, encode_entry(payload))], {}, {5: payload})


def batch(kind, *commands):
    return kind(session=1, base_sequence=0, acked=0, commands=list(commands))


def test_only_a_few_small_calls_of_the_store_are_brief():
    """Anything else may take long, or run code of the user."""
    most = [b"x"] * MAX_BRIEF_COMMANDS
    assert is_brief(job(batch(StoreBatch, *most)))
    assert is_brief(QueryJob(1, most, for_store=True))
    assert not is_brief(QueryJob(1, [*most, b"x"], for_store=True))
    assert not is_brief(QueryJob(1, [b"x"]))
    assert not is_brief(job(batch(StoreBatch, *most), batch(StoreBatch, b"x")))
    assert not is_brief(job(batch(StoreBatch, bytes(MAX_BRIEF_BYTES))))
    assert not is_brief(job(batch(StoreBatch, b"x"), batch(CommandBatch, b"x")))
    assert not is_brief(job(batch(StoreBatch, b"x"), Compact()))
    assert not is_brief(ApplyJob(job(batch(StoreBatch, b"x")).entries, {}))


@pytest.fixture
def threads(monkeypatch):
    """The names of the threads on which the store has applied commands."""
    names, apply = [], Store.apply

    def recording(store, *arguments):
        names.append(threading.current_thread().name)
        return apply(store, *arguments)

    monkeypatch.setattr(Store, "apply", recording)
    return names


def test_a_put_needs_no_other_thread_but_waits_for_a_command_before_it(octopii_cluster, threads):
    """While the apply thread is busy, the put queues behind its job, and the node still answers."""
    began, may_end = threading.Event(), threading.Event()

    class Waiting(KvStateMachine):
        def apply(self, command):
            began.set()
            may_end.wait(TIMEOUT)
            return b"%d" % len(threads)

    node = octopii_cluster(Waiting, nodes=1).leader
    asyncio.run(until(lambda: node.kv.put("a", "1") and not threads[-1].endswith("-apply"), "a put is brief"))
    before, pipeline = len(threads), node_driver(node).replica.pipeline
    with ThreadPoolExecutor(2) as pool:
        command = pool.submit(node.propose, b"wait")
        assert began.wait(TIMEOUT)
        index = pipeline.dispatched_index
        put = pool.submit(node.kv.put, "a", "2")
        asyncio.run(until(lambda: pipeline.dispatched_index > index, "the put is committed"))
        assert node.status
        may_end.set()
        assert command.result() == b"%d" % before
        assert put.result() == node.kv.get("a").revision
    assert threads[before].endswith("-apply")
