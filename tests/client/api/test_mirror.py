"""A mirror's thread, its races, and its age. `test_watches_and_mirrors.py` has what users see of mirrors."""

import threading
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii.client.api.mirror import MirroredValues
from octopii.client.api.versioned_dict import VersionedDict
from octopii.machines import KvStateMachine
from octopii.net.clock import boot_time
from octopii.store.messages import Change, WatchedChanges
from octopii.testing.cluster import LocalCluster
from tests.support.waiting import wait_until


@pytest.mark.timeout(20)
def test_a_mirror_can_be_closed_during_an_update(
    octopii_cluster: Callable[..., LocalCluster], monkeypatch: pytest.MonkeyPatch
) -> None:
    """Its thread does not begin the watch again, for which `close` would wait for ever."""
    cluster = octopii_cluster(KvStateMachine, nodes=1)
    updating = threading.Event()

    def update(_group: object) -> None:
        updating.set()
        wait_until(lambda: cluster.leader.status["subscriptions"] == 0, "the watch has ended")

    with cluster.client.kv.mirror("") as mirror:
        monkeypatch.setattr(mirror, "_update", update)
        cluster.client.kv.put("a", "1")
        updating.wait()


def test_no_thread_reads_half_of_a_transaction(monkeypatch: pytest.MonkeyPatch) -> None:
    """Reads that begin between two of its changes get their results after the last one."""
    mirror, reads, set_value = MirroredValues(""), [], VersionedDict.set
    with ThreadPoolExecutor(3) as pool:

        def set_and_read(values: VersionedDict, key: str, value: bytes) -> None:
            set_value(values, key, value)
            if key == "a":
                reads.extend(map(pool.submit, (lambda: mirror.get("b"), mirror.__len__, lambda: list(mirror))))
                with pytest.raises(TimeoutError):
                    reads[0].result(0.05)

        monkeypatch.setattr(VersionedDict, "set", set_and_read)
        mirror._update(WatchedChanges(2, [Change(1, "a", b"1"), Change(2, "b", b"2")]))
    assert [read.result() for read in reads] == [b"2", 2, ["a", "b"]]


def stale_warnings(caplog: pytest.LogCaptureFixture) -> list[str]:
    """What was logged about subscriptions that are not current."""
    return [message for message in caplog.messages if "mirrors and observed queries are stale" in message]


@pytest.mark.integration
def test_a_mirror_leaves_a_node_that_hangs(
    octopii_cluster: Callable[..., LocalCluster], caplog: pytest.LogCaptureFixture
) -> None:
    """The node hangs right after the first result. The client warns once, and the mirror becomes current again."""
    cluster = octopii_cluster(KvStateMachine)
    cluster.client.kv.put("a", "old")
    hung = cluster.leader.id
    wait_until(lambda: cluster.addresses[hung] in repr(cluster.client).split(": ")[-1], "it uses the leader")
    with cluster.client.kv.mirror("") as mirror:
        cluster.pause(hung)
        cluster.leader.kv.put("a", "new")
        written = boot_time()
        wait_until(lambda: boot_time() - mirror.age > written, "the mirror is younger than the write")
        assert mirror["a"] == b"new"
    assert len(stale_warnings(caplog)) == 1


def test_a_mirror_of_a_node_that_is_cut_off_warns_and_tells_its_age(
    octopii_cluster: Callable[..., LocalCluster], caplog: pytest.LogCaptureFixture
) -> None:
    """An embedded node has nowhere to go. Its mirror is young while nothing changes, and again after the outage."""
    cluster = octopii_cluster(KvStateMachine, nodes=2, election_timeout=0.2, heartbeat_interval=0.04)
    node = cluster.leader
    with node.kv.mirror("") as mirror:

        def is_confirmed_after(time: float) -> Callable[[], bool]:
            return lambda: boot_time() - mirror.age > time

        wait_until(is_confirmed_after(boot_time()), "the node has confirmed the mirror")
        cluster.pause(3 - node.id)
        wait_until(lambda: bool(stale_warnings(caplog)), "the node has warned")
        assert mirror.age > 0.4
        cluster.resume()
        wait_until(is_confirmed_after(boot_time()), "the node has confirmed the mirror again")
