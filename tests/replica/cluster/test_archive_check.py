"""Empty nodes create no cluster beside an archive that has data, or that they cannot read."""

import pytest

from octopii.node.archive import check_archive
from octopii.replica.archiving.layout import SNAPSHOT, Generation, history_name
from octopii.replica.disk.tasks import run_at_once
from tests.replica.archiving.archives import MemoryStore
from tests.replica.cluster.member_lists import LONG, A, B, C, listed_cluster, settle, waits_for
from tests.replica.clusters import Cluster

HISTORY = history_name(bytes(16), 1)
FIRST, SECOND = (Generation(HISTORY, index, 1, 0, "code").path for index in (1, 2))
DATA = {f"{FIRST}/{SNAPSHOT}": b""}
REFUSAL = "the archive memory has the data of a cluster, so it creates no empty one"
OUTAGE_SECONDS = 45.0
"""Longer than the 40 s for which release 2.0 has waited."""


def give_archive(nodes, store):
    """Let each node check the store whenever it opens a replica, as a real driver does."""

    def check(node):
        def run(task, on_done):
            node.later(store.delay, lambda: node.enter(lambda: run_at_once(task, on_done)))

        check_archive(node.replica, store, run)

    for node in nodes:
        node.on_opened = lambda node=node: check(node)


def start_with_fixed_ids(store, members=1):
    cluster = Cluster(1, members=members, start=False)
    give_archive(cluster.nodes.values(), store)
    for node in cluster.nodes.values():
        node.start()
    return cluster


def start_with_a_list(store, size=3):
    cluster = listed_cluster(size, start=False)
    give_archive(cluster.by_name.values(), store)
    cluster.start()
    return cluster


def is_empty(cluster):
    return all(node.replica.identity.is_empty for node in cluster.world.nodes.values())


def failing_store(files, *, hangs):
    store = MemoryStore(files)
    if hangs:
        store.delay = 100 * OUTAGE_SECONDS
    else:
        store.broken = {"list"}
    return store


every_bootstrap = pytest.mark.parametrize(
    ("start", "size"), [(start, size) for start in (start_with_fixed_ids, start_with_a_list) for size in (1, 3)]
)


@every_bootstrap
def test_empty_nodes_create_no_cluster_beside_data(start, size):
    """Each node says why, in its warning and to its callers."""
    cluster = start(MemoryStore(DATA), size)
    cluster.world.run(LONG)
    assert is_empty(cluster)
    for node in cluster.world.nodes.values():
        assert REFUSAL in waits_for(node)
        assert REFUSAL in str(node.replica.leadership.no_leader())


@every_bootstrap
def test_empty_nodes_create_a_cluster_beside_an_empty_archive(start, size):
    cluster = start(MemoryStore(), size)
    cluster.world.run_until(lambda: not is_empty(cluster), limit=LONG)


@pytest.mark.parametrize(
    "path",
    ["notes.txt", f"staging/{FIRST}/{SNAPSHOT}", f"{FIRST}/{SNAPSHOT}.0123abcd.partial", f"{HISTORY}/notes.txt"],
)
def test_files_without_a_state_do_not_prevent_a_cluster(path):
    """A restore would find nothing in them."""
    cluster = start_with_fixed_ids(MemoryStore({path: b""}))
    cluster.world.run_until(cluster.is_complete, limit=LONG)


@pytest.mark.parametrize(
    "files",
    [DATA | {f"{SECOND}/{SNAPSHOT}.0123abcd.partial": b""}, MemoryStore(DATA).history(HISTORY).files],
    ids=["before an unfinished upload", "in a copy of one history"],
)
def test_a_state_is_found_wherever_a_restore_finds_it(files):
    cluster = start_with_fixed_ids(MemoryStore(files))
    cluster.world.run(LONG)
    assert REFUSAL in waits_for(cluster.nodes[1])


def test_an_unreadable_history_does_not_hide_another():
    class Store(MemoryStore):
        def list(self, directory):
            if directory == HISTORY:
                raise PermissionError("it belongs to another user")
            return super().list(directory)

    later = Generation(history_name(bytes(16), 2), 1, 1, 0, "code")
    cluster = start_with_fixed_ids(Store(DATA | {f"{later.path}/{SNAPSHOT}": b""}))
    cluster.world.run(LONG)
    assert REFUSAL in waits_for(cluster.nodes[1])


def test_one_listed_node_with_the_archive_prevents_a_cluster():
    """The first node may have lost its settings together with its disk."""
    cluster = listed_cluster(start=False)
    give_archive([cluster.by_name[C]], MemoryStore(DATA))
    cluster.start()
    cluster.world.run(LONG)
    assert is_empty(cluster)


def test_a_store_that_fails_for_a_while_is_asked_again(caplog):
    """The log output has the remedy, although the node has reported another reason before."""
    store = failing_store(DATA, hangs=False)
    cluster = start_with_fixed_ids(store)
    cluster.world.run(LONG)
    assert "has the data of a cluster: cannot list" in caplog.text
    store.broken.clear()
    cluster.world.run(2 * LONG)
    assert is_empty(cluster)
    assert REFUSAL in caplog.text


def test_a_slow_store_is_awaited():
    store = MemoryStore(DATA)
    store.delay = OUTAGE_SECONDS
    cluster = start_with_fixed_ids(store)
    cluster.world.run(store.delay - 1)
    assert "no reply yet" in waits_for(cluster.nodes[1])
    cluster.world.run(LONG + 1)
    assert REFUSAL in waits_for(cluster.nodes[1])


@pytest.mark.slow_variants
@every_bootstrap
def test_a_first_start_waits_until_a_failing_store_works(start, size):
    store = failing_store({}, hangs=False)
    cluster = start(store, size)
    cluster.world.run(OUTAGE_SECONDS)
    assert is_empty(cluster)
    assert all("cannot list" in waits_for(node) for node in cluster.world.nodes.values())
    store.broken.clear()
    cluster.world.run_until(lambda: not is_empty(cluster), limit=2 * LONG)


def test_a_failure_that_comes_late_is_logged_once(caplog):
    """The node has logged before that it has no reply yet."""
    store = failing_store({}, hangs=False)
    store.delay = 2 * LONG
    cluster = start_with_fixed_ids(store)
    cluster.world.run(4 * store.delay)
    assert "no reply yet" in caplog.text
    assert caplog.text.count("has the data of a cluster: cannot list") == 1


def test_only_the_first_node_needs_the_backup():
    """While it reads the backup, the others do not tell the operator to restore."""
    cluster = start_with_a_list(MemoryStore(DATA))
    joining = cluster.by_name[A].replica.cluster.joining
    joining.restores, joining.ask_for_backup = True, lambda: False
    cluster.world.run(LONG)
    assert f"{A} is about to create it" in waits_for(cluster.by_name[B])
    joining.ask_for_backup = lambda: True
    cluster.world.run_until(lambda: joining.restored_members, limit=LONG)


@pytest.mark.slow
@pytest.mark.parametrize("store", [MemoryStore(DATA), failing_store(DATA, hangs=True)], ids=["has data", "hangs"])
def test_a_replaced_node_joins_whatever_its_archive_does(store, caplog):
    """It does not wait for the store, and logs nothing about it."""
    cluster = listed_cluster()
    give_archive([cluster.by_name[A]], store)
    began = cluster.world.now
    cluster.lose_disk(cluster.by_name[A])
    assert settle(cluster) == [4, 2, 3]
    assert cluster.world.now - began < OUTAGE_SECONDS
    assert "archive memory" not in caplog.text


def test_an_initial_member_that_comes_late_joins_beside_data():
    """It has stopped just after the cluster was created, and its peers have uploaded since."""
    store = MemoryStore()
    cluster = start_with_fixed_ids(store, members=3)
    cluster.world.run_until(lambda: not is_empty(cluster))
    late = cluster.nodes[3]
    assert late.replica.identity.is_empty
    late.kill()
    cluster.world.run(LONG)
    store.files |= DATA
    late.start()
    cluster.world.run_until(cluster.is_complete, limit=LONG)
    assert late.replica.leadership.waits_for == ""


def test_a_node_with_data_does_not_ask_the_store():
    cluster, store = Cluster(1, members=1), MemoryStore(DATA)
    node = cluster.nodes[1]
    give_archive([node], store)
    node.kill()
    node.start()
    cluster.world.run(LONG)
    assert store.requests == 0
