"""The replicated side of the built-in store, without a cluster."""

import random

import msgspec
import pytest

from octopii.errors import CommandError, Conflict, LeaseEnded, StoreFull, TtlTooShort
from octopii.state_machine import ClockDriver, SnapshotChunks
from octopii.store import store as store_module
from octopii.store.built_in import BuiltInState
from octopii.store.messages import (
    FIRST_CLIENT_LEASE,
    MAX_KEY_CHARACTERS,
    MAX_LISTED_LOCKS,
    MAX_LISTED_NAME_CHARACTERS,
    MAX_LISTED_PER_LOCK,
    MAX_VALUE_BYTES,
    Attempt,
    BrowseLocks,
    Change,
    CheckReads,
    EndLeases,
    GetHolders,
    GetKey,
    GetPrefix,
    GetTurn,
    Holder,
    KeyChange,
    KeyRead,
    LockPage,
    NewLease,
    PrefixRead,
    Turn,
    Write,
    Written,
    attempt_key,
    decode_entered,
    decode_holders,
    decode_item,
    decode_page,
    decode_turn,
    decode_written,
    encode,
    query_subject,
    queue_name,
)
from octopii.store.store import EPOCH_SECONDS, Changes, Compacted, StoreLimits
from octopii.testing import ManualClock, check_determinism
from octopii.version import CLUSTER_VERSION, LOCK_ROOM_VERSION, QUICK_GRANT_VERSION

NOW = 1_798_000_000.0
LEASE = FIRST_CLIENT_LEASE + 7


def new_store(limits: StoreLimits | None = None, *, version: int = CLUSTER_VERSION) -> BuiltInState:
    """An empty store in which a cluster version is active."""
    store = BuiltInState(limits or StoreLimits())
    store.version = version
    return store


def write(store: BuiltInState, changes: dict[str, bytes | None], **options: object) -> Written:
    """Apply one transaction."""
    command = Write([KeyChange(key, value) for key, value in changes.items()], **options)  # type: ignore[arg-type]
    return decode_written(store.apply(encode(command)))


def keys_of(store: BuiltInState, prefix: str = "", **options: object) -> list[str]:
    """The keys that a read of a prefix returns."""
    return list(decode_page(store.query(encode(GetPrefix(prefix, **options)))).items)  # type: ignore[arg-type]


def restored(store: BuiltInState, limits: StoreLimits | None = None) -> BuiltInState:
    """Another store with the same state."""
    other = BuiltInState(limits or StoreLimits())
    other.restore(memoryview(b"".join(SnapshotChunks(store.snapshot()))))
    return other


def changed_keys(found: Changes | Compacted | None) -> list[tuple[int, str]]:
    """Revisions and keys of a read of the history."""
    assert isinstance(found, Changes)
    return [(change.revision, change.key) for change in found.changes]


# --- keys -------------------------------------------------------------------------------------------------------------


def test_each_change_takes_the_next_revision() -> None:
    """A put returns its revision; deleting a missing key changes nothing."""
    store = new_store()
    assert write(store, {"a": b"1", "b": b"2"}) == Written(2, 2)
    assert write(store, {"missing": None}) == Written(2, 0)
    assert write(store, {"a": b"3"}) == Written(3, 1)
    item = decode_item(store.query(encode(GetKey("a"))))
    assert item is not None
    assert (item.value, item.revision, item.created) == (b"3", 3, 1)
    assert write(store, {"a": None}) == Written(4, 1)
    assert decode_item(store.query(encode(GetKey("a")))) is None


def test_a_write_that_expects_another_revision_changes_nothing() -> None:
    """The error names the key and its revision, and 0 stands for a missing key."""
    store = new_store()
    write(store, {"a": b"1"})
    for expected in (0, 2):
        with pytest.raises(Conflict, match="key 'a' has revision 1") as error:
            write(store, {"a": b"2", "b": b"2"}, keys=[KeyRead("a", expected)])
        assert (error.value.key, error.value.revision) == ("a", 1)
    with pytest.raises(Conflict, match="does not exist, but the write expects that it has revision 9"):
        write(store, {"b": b"2"}, keys=[KeyRead("b", 9)])
    assert keys_of(store) == ["a"]
    write(store, {"a": b"2"}, keys=[KeyRead("a", 1), KeyRead("b", 0)])


def test_a_prefix_that_was_read_conflicts_when_a_key_is_put_or_deleted() -> None:
    """Changes elsewhere do not matter."""
    store = new_store()
    write(store, {"p/a": b"", "p/b": b"", "q": b""})
    seen = [PrefixRead("p/", 2, 2)]
    write(store, {"q": b"other"})
    write(store, {"r": b""}, prefixes=seen)
    store.query(encode(CheckReads([], seen)))
    for change in ({"p/a": b"new"}, {"p/a": None}, {"p/c": b""}):
        changed = restored(store)
        write(changed, change)  # type: ignore[arg-type]
        with pytest.raises(Conflict, match="begins with 'p/'"):
            write(changed, {"r": b""}, prefixes=seen)
        with pytest.raises(Conflict):
            changed.query(encode(CheckReads([], seen)))


def test_a_prefix_is_read_in_pages_in_sorted_order() -> None:
    """The next page begins at the key that did not fit. Reserved keys are only found by their own prefix."""
    store = new_store()
    names = [f"k/{number:03}" for number in range(50)]
    write(store, dict.fromkeys(random.Random(1).sample([*names, "j", "l", "\0lock\0a"], 53), b"x"))
    assert keys_of(store, "k/") == names
    assert keys_of(store) == ["j", *names, "l"]
    assert keys_of(store, "\0lock") == ["\0lock\0a"]
    page = store.store.read_prefix("k/", limit=20)
    assert (list(page.items), page.next) == (names[:20], "k/020")
    page = store.store.read_prefix("k/", page.next, limit=30)
    assert (list(page.items), page.next) == (names[20:], "")


# --- leases -----------------------------------------------------------------------------------------------------------


def test_a_lease_deletes_its_keys_in_one_transaction() -> None:
    """A key that was put again without the lease stays. Ending a lease twice changes nothing."""
    store = new_store()
    store.apply(encode(Write([], leases=[NewLease(LEASE, 15.0)])))
    store.apply(encode(Write([KeyChange(key, b"", LEASE) for key in ("b", "a", "c")])))
    write(store, {"c": b"kept"})
    assert store.store.lease_changes == [(LEASE, 15.0)]
    assert decode_written(store.apply(encode(EndLeases([LEASE, LEASE + 1])))) == Written(6, 2)
    assert changed_keys(store.store.changes("", 4, is_prefix=True)) == [(5, "a"), (6, "b")]
    assert keys_of(store) == ["c"]
    assert store.store.lease_changes[1:] == [(LEASE, 0.0)]
    with pytest.raises(LeaseEnded) as error:
        store.apply(encode(Write([KeyChange("d", b"", LEASE)])))
    assert error.value.lease == LEASE


def test_a_key_with_a_ttl_has_a_lease_of_its_own() -> None:
    """Each put replaces that lease, so its time starts again. It ends with the key."""
    store = new_store()
    for revision in (1, 2):
        store.apply(encode(Write([KeyChange("alive", b"", ttl=15.0)])))
        assert store.store.leases == {revision: 15.0}
    assert store.store.lease_changes == [(1, 15.0), (1, 0.0), (2, 15.0)]
    assert restored(store).store.leases == {2: 15.0}
    other = restored(store)
    other.end_leases([1])
    assert keys_of(other) == ["alive"]
    other.end_leases([2])
    assert keys_of(other) == []
    write(store, {"alive": None})
    assert store.store.leases == {}


def test_the_leader_s_minimum_holds_for_every_ttl() -> None:
    """A shorter one is refused, with the minimum; so are times that are no times."""
    store = new_store()
    for command in (Write([KeyChange("a", b"", ttl=9.9)]), Write([], leases=[NewLease(LEASE, 9.9)])):
        with pytest.raises(TtlTooShort, match=r"9.9 s is too short: the minimum is 10 s") as error:
            store.apply(encode(command), minimum_ttl=10.0)
        assert error.value.minimum == 10.0
    for ttl in (float("nan"), float("inf"), -1.0):
        with pytest.raises(CommandError):
            store.apply(encode(Write([], leases=[NewLease(LEASE, ttl)])))
    store.apply(encode(Write([KeyChange("a", b"", ttl=10.0)])), minimum_ttl=10.0)


# --- limits -----------------------------------------------------------------------------------------------------------


def test_a_full_store_refuses_more_and_still_accepts_less() -> None:
    """Each limit has its error; deleting keys and replacing values by shorter ones always works."""
    store = new_store(StoreLimits(keys=2, size_bytes=2_000, leases=1))
    write(store, {"a": b"", "b": bytes(1_500)})
    with pytest.raises(StoreFull, match="2 of 2 keys") as error:
        write(store, {"c": b""})
    assert error.value.limit == "keys"
    write(store, {"c": b"", "a": None})
    with pytest.raises(StoreFull, match="of 2,000 bytes") as error:
        write(store, {"c": bytes(200)})
    assert error.value.limit == "size_bytes"
    write(store, {"b": b""})
    write(store, {"c": bytes(200)})
    store.apply(encode(Write([KeyChange("c", b"", ttl=1.0)])))
    with pytest.raises(StoreFull) as error:
        store.apply(encode(Write([], leases=[NewLease(LEASE, 1.0)])))
    assert error.value.limit == "leases"
    assert (store.store.usage.keys, store.store.usage.limits.keys) == (2, 2)


def test_what_one_command_deletes_is_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    """A lease takes a limited number of keys. The leader ends a lease again if the command had enough to do."""
    monkeypatch.setattr(store_module, "MAX_LEASE_KEYS", 3)
    monkeypatch.setattr(store_module, "MAX_CHANGES", 4)
    store, leases = new_store(), [LEASE, LEASE + 1, LEASE + 2]
    store.apply(encode(Write([], leases=[NewLease(lease, 15.0) for lease in leases])))
    for lease, count in zip(leases, (3, 2, 1), strict=True):
        store.apply(encode(Write([KeyChange(f"{lease}/{number}", b"", lease) for number in range(count)])))
    store.apply(encode(Write([KeyChange(f"{LEASE}/0", b"put again", LEASE)])))
    with pytest.raises(StoreFull, match="has 3 keys, the maximum") as error:
        store.apply(encode(Write([KeyChange("one more", b"", LEASE)])))
    assert error.value.limit == "lease_keys"
    store.store.lease_changes.clear()
    assert store.end_leases(leases).changed == 4
    assert store.store.lease_changes == [(LEASE, 0.0), (LEASE + 1, None), (LEASE + 2, 0.0)]
    assert list(store.store.leases) == [LEASE + 1]


def test_an_invalid_write_changes_nothing() -> None:
    """The store itself checks what clients check first."""
    store = new_store()
    for change in (
        KeyChange("", b""),
        KeyChange("k" * (MAX_KEY_CHARACTERS + 1), b""),
        KeyChange("k", bytes(MAX_VALUE_BYTES + 1)),
        KeyChange("k", b"", LEASE, 1.0),
        KeyChange("k", b"", LEASE),
        KeyChange("k", b"", 1),
    ):
        with pytest.raises(CommandError):
            store.apply(encode(Write([KeyChange("before", b""), change])))
    for command in (
        encode(Write([KeyChange("k", b"1"), KeyChange("k", b"2")])),
        encode(Write([], leases=[NewLease(7, 1.0)])),
        b"",
        b"SET a b",
        b"\x91" * 100_000,
    ):
        with pytest.raises(CommandError):
            store.apply(command)
        with pytest.raises(CommandError):
            store.query(command)
    assert (len(store.store), store.store.revision, store.store.leases) == (0, 0, {})


# --- history ----------------------------------------------------------------------------------------------------------


def test_the_history_has_every_change_of_the_chosen_keys() -> None:
    """A read continues after any revision, and never ends inside a transaction."""
    store = new_store()
    write(store, {"a/1": b"", "b": b"", "\0lock": b""})
    write(store, {"a/1": None, "a/2": b""})
    assert changed_keys(store.store.changes("a/", 0, is_prefix=True)) == [(1, "a/1"), (4, "a/1"), (5, "a/2")]
    assert changed_keys(store.store.changes("a/", 1, is_prefix=True)) == [(4, "a/1"), (5, "a/2")]
    assert changed_keys(store.store.changes("a/1", 0)) == [(1, "a/1"), (4, "a/1")]
    assert changed_keys(store.store.changes("", 0, is_prefix=True)) == [(1, "a/1"), (2, "b"), (4, "a/1"), (5, "a/2")]
    assert store.store.changes("b", 5) == Changes(5, [])
    assert store.store.changes("b", 6) is None


@pytest.mark.parametrize("limits", [StoreLimits(history_changes=100), StoreLimits(history_bytes=21_000)])
def test_the_history_drops_whole_transactions(limits: StoreLimits) -> None:
    """A read of dropped changes learns from which revision on there are any. A restored store answers alike."""
    store = new_store(limits)
    for _ in range(60):
        last = write(store, {"a": b"", "b": b"", "c": b""}).revision
    oldest = store.store.changes("", 0, is_prefix=True)
    assert isinstance(oldest, Compacted)
    assert last - 102 <= oldest.oldest <= last - 90
    assert oldest.oldest % 3 == 0
    for each in (store, restored(store, limits)):
        assert each.store.changes("a", oldest.oldest - 1) == oldest
        assert len(changed_keys(each.store.changes("", oldest.oldest, is_prefix=True))) == last - oldest.oldest


# --- revisions across clusters ----------------------------------------------------------------------------------------


def test_revisions_jump_in_a_new_cluster_and_only_there() -> None:
    """A restart and a snapshot continue; a restored cluster never repeats a number, even with a wrong clock."""
    store = new_store()
    ClockDriver(store, cluster_id=b"first").enter_entry(2, 1, NOW)
    first = write(store, {"a": b"1"}).revision
    assert first == ((int(NOW) - EPOCH_SECONDS) << 22) + 1 < 2**53

    restarted = restored(store)
    ClockDriver(restarted, cluster_id=b"first").enter_entry(3, 1, NOW + 60)
    assert write(restarted, {"a": b"2"}).revision == first + 1

    other = restored(store)
    ClockDriver(other, cluster_id=b"second").enter_entry(4, 1, 0.0)
    assert write(other, {"b": b""}).revision == first + 2**32 + 1
    for of_old_cluster in (first - 1, first + 1):
        assert other.store.changes("", of_old_cluster, is_prefix=True) == Compacted(first + 2**32)


def test_a_watch_of_a_restored_cluster_survives_its_first_change() -> None:
    """It has begun at the revision of the backup, and misses nothing unless the history drops something."""
    store = new_store(StoreLimits(history_changes=1))
    backup = write(store, {"a": b"1"}).revision
    ClockDriver(store, cluster_id=b"second").enter_entry(4, 1, NOW)
    revision = write(store, {"a": b"2"}).revision
    for replica in (store, restored(store)):
        assert replica.store.changes("a", backup) == Changes(revision, [Change(revision, "a", b"2")])
    write(store, {"a": b"3"})
    assert store.store.changes("a", backup) == Compacted(revision)


def test_leases_survive_a_restore() -> None:
    """Nobody can renew them in the new cluster, whose leader ends them."""
    store = new_store()
    store.apply(encode(Write([KeyChange("k", b"", LEASE)], leases=[NewLease(LEASE, 15.0)])))
    other = restored(store)
    ClockDriver(other, cluster_id=b"second").enter_entry(4, 1, NOW)
    write(other, {"b": b""})
    assert other.store.leases == {LEASE: 15.0}
    assert keys_of(other) == ["b", "k"]


# --- snapshots --------------------------------------------------------------------------------------------------------


@pytest.mark.slow
def test_it_is_deterministic() -> None:
    """Replicas agree whatever snapshots and restores happen in between."""
    rng, commands = random.Random(3), list[bytes]()
    for number in range(200):
        names = rng.sample([f"k{each}" for each in range(12)], 3)
        changes = [KeyChange(name, b"x" if rng.random() < 0.7 else None) for name in names[:2]]
        lease = LEASE + number % 4
        changes.append(KeyChange(names[2], b"y", *rng.choice([(0, 30.0), (lease, 0.0), (0, 0.0)])))
        commands.append(encode(Write(changes, leases=[NewLease(lease, 20.0)])))
        if number % 10 == 0:
            commands.append(encode(EndLeases([LEASE + 1, LEASE + 3])))
    check_determinism(BuiltInState, commands, queries=[encode(GetPrefix(""))], other_processes=False)


def test_a_corrupt_snapshot_is_refused_and_changes_nothing() -> None:
    """An empty one is that of a program without the store."""
    store = new_store()
    write(store, {"a": b"1"})
    data = b"".join(SnapshotChunks(store.snapshot()))
    for broken in (data[:-1], data[: len(data) // 2], b"x" + data):
        with pytest.raises(ValueError, match="snapshot"):
            store.restore(memoryview(broken))
        with pytest.raises(ValueError, match="snapshot"):
            list(store.verify_snapshot(memoryview(broken)))
    assert keys_of(store) == ["a"]
    store.restore(memoryview(b""))
    assert (len(store.store), store.store.revision) == (0, 0)


def test_results_are_plain_messagepack() -> None:
    """A program in another language can read them."""
    store = new_store()
    write(store, {"a": b"1"})
    assert msgspec.msgpack.decode(store.query(encode(GetKey("a")))) == [b"1", 1, 1, 0]


# --- queues of locks --------------------------------------------------------------------------------------------------


def enter(store: BuiltInState, number: int, limit: int = 1) -> tuple[str, int]:
    """Enter a queue; returns the key of the attempt and its token."""
    key = attempt_key(queue_name("lock", "report"), LEASE + number)
    change = KeyChange(key, encode(Attempt(limit, f"client-{number}")), LEASE + number)
    return key, decode_written(store.apply(encode(Write([change], leases=[NewLease(LEASE + number, 9.0)])))).revision


def turn(store: BuiltInState, key: str, limit: int = 1) -> Turn:
    """Ask whether an attempt holds the lock."""
    return decode_turn(store.query(encode(GetTurn(key, limit))))


@pytest.mark.parametrize("version", [1, QUICK_GRANT_VERSION, CLUSTER_VERSION])
def test_the_result_of_an_attempt_says_that_the_lock_was_free(version: int) -> None:
    """Not with another limit than the holders', and not in the replay of an entry of 1.0."""
    store, results = new_store(version=version), []
    for number, limit in enumerate([3, 3, 2, 3]):
        change = KeyChange(attempt_key(queue_name("lock", "a"), number), encode(Attempt(limit, "")), LEASE + number)
        results.append(store.apply(encode(Write([change], leases=[NewLease(LEASE + number, 9.0)]))))
    lengths = [len(msgspec.msgpack.decode(result)) for result in results]
    assert lengths == ([2, 2, 2, 2] if version == 1 else [3, 3, 2, 2])
    assert [decode_entered(result).is_granted for result in results] == [length == 3 for length in lengths]
    assert decode_written(results[0]) == Written(store.store.revision - 3, 1)


def test_the_first_of_a_queue_hold_the_lock() -> None:
    """The others follow in the order of their tokens, also after a restore and after a place in between is given up."""
    store = new_store()
    attempts = [enter(store, number, 2) for number in (5, 3, 9, 1)]
    for each in (store, restored(store)):
        assert [turn(each, key, 2) for key, _ in attempts] == [
            Turn(token, place < 2) for place, (_, token) in enumerate(attempts)
        ]
        each.end_leases([LEASE + 3])
        assert [turn(each, key, 2).holds for key, _ in attempts] == [True, False, True, False]
        assert turn(each, attempts[1][0], 2) == Turn(0, False)
        holders = decode_holders(each.query(encode(GetHolders(queue_name("lock", "report"), 2))))
        assert holders == [Holder("client-5", attempts[0][1]), Holder("client-9", attempts[2][1])]
        with pytest.raises(CommandError, match="client-5 uses it with limit 2, and this client with 3"):
            turn(each, attempts[3][0], 3)
        each.end_leases([LEASE + number for number in (5, 9, 1)])
        assert not each.store._queues


def test_the_store_reports_each_query_about_a_lock_that_has_another_result() -> None:
    """Attempts come, go and are replaced, some with another limit. The first ones hold the lock, as in a list."""
    rng, store, limits, name = random.Random(5), new_store(), dict[str, int](), queue_name("semaphore", "api")
    keys = [attempt_key(name, number) for number in range(8)]
    queries = [encode(GetHolders(name, 2)), *(encode(GetTurn(key, limit)) for key in keys for limit in (2, 3))]

    def result(query: bytes) -> bytes | None:
        try:
            return store.query(query)
        except CommandError:
            return None

    for _ in range(400):
        before, key = {query: result(query) for query in queries}, rng.choice(keys)
        if rng.random() < 0.4:
            limits.pop(key, None)
            write(store, {key: None})
        else:
            limits[key] = rng.choice([2, 2, 2, 3])
            write(store, {key: encode(Attempt(limits[key], "client"))})
        changed = {query_subject(query) for query in queries if result(query) != before[query]}
        assert changed <= set(store.take_changed_subjects())
        limit = next(iter(limits.values()), 0)
        assert [key for key in limits if turn(store, key, limit).holds] == list(limits)[:limit]


def test_a_release_concerns_only_the_next_attempt() -> None:
    """The other holders and waiters are not reported, and a change of a user's key reports nothing."""
    store = new_store()
    keys = [enter(store, number, 3)[0] for number in range(20)]
    store.take_changed_subjects()
    write(store, {"a": b"1"})
    assert store.store.has_lease(LEASE + 1)
    store.end_leases([LEASE + 1])
    assert not store.store.has_lease(LEASE + 1)
    assert store.take_changed_subjects() == [queue_name("lock", "report"), keys[1], keys[3]]


def test_locks_come_in_pages_with_their_first_holders_and_waiters() -> None:
    """Clients are in the order of their arrival, and long names are cut. Keys of users and free locks do not appear."""
    store = new_store()
    numbers = range(MAX_LISTED_PER_LOCK + 3, 0, -1)
    tokens = [enter(store, number, 2)[1] for number in numbers]
    names = [f"report{at:02}" for at in range(MAX_LISTED_LOCKS + 1)]
    keys = [attempt_key(queue_name("lock", name), 1) for name in names]
    write(store, dict.fromkeys([*keys, "user"], encode(Attempt(1, "x" * 1000))))
    write(store, {keys.pop(): None})
    first = msgspec.msgpack.decode(store.query(encode(BrowseLocks())), type=LockPage)
    last = msgspec.msgpack.decode(store.query(encode(BrowseLocks(first.next))), type=LockPage)
    assert [each.name for each in first.locks + last.locks] == ["report", *names[:-1]]
    assert (len(first.locks), first.count, last.next) == (MAX_LISTED_LOCKS, MAX_LISTED_LOCKS + 1, "")
    crowded = first.locks[0]
    assert (crowded.limit, crowded.holder_count, crowded.waiter_count) == (2, 2, MAX_LISTED_PER_LOCK + 1)
    assert [each.token for each in crowded.holders + crowded.waiters] == tokens[:-1]
    assert last.locks[0].holders[0].name == "x" * MAX_LISTED_NAME_CHARACTERS


def test_a_lock_knows_when_its_holder_got_it() -> None:
    """Waiting does not count. Neither that date nor the holder's process changes what members of 1.2 have to match."""
    store, clock = new_store(), ManualClock()
    store.use_clock(clock)

    def found(store: BuiltInState) -> tuple[str, float | None]:
        (lock,) = msgspec.msgpack.decode(store.query(encode(BrowseLocks())), type=LockPage).locks
        return lock.holders[0].name, lock.granted_at

    keys = [attempt_key(queue_name("sql", "writer"), number) for number in range(3)]
    for number, key in enumerate(keys):
        clock.set(2e9 + number)
        write(store, {key: encode(Attempt(1, "transaction", f"web:{number}"))})
    write(store, {keys[2]: None})
    assert (found(store), store.holder("sql", "writer")) == (("transaction of web:0", 2e9), "transaction")
    clock.set(3e9)
    write(store, {keys[0]: None})
    assert found(store) == ("transaction of web:1", 3e9)
    assert found(restored(store)) == ("transaction of web:1", None)


def test_an_attempt_with_any_value_is_applied() -> None:
    """A log of 1.0 may have one. The next attempt gets the lock when it is gone."""
    store, odd = new_store(), attempt_key(queue_name("lock", "report"), 1)
    assert write(store, {odd: b"\xc1"}) == Written(1, 1)
    key, token = enter(store, 1)
    write(store, {odd: None})
    assert turn(store, key) == Turn(token, True)


@pytest.mark.parametrize("full", [{"keys": 1}, {"size_bytes": 210}, {"leases": 1}])
def test_locks_have_room_of_their_own_in_a_full_store(full: dict[str, int]) -> None:
    """Nothing else may use it, and it has a limit. Under cluster version 1, the store refuses what 1.0 refused."""
    store = new_store(StoreLimits(lock_attempts=2, lock_bytes=600, **full), version=1)
    store.apply(encode(Write([KeyChange("a", b"", ttl=15.0)])))
    with pytest.raises(StoreFull):
        enter(store, 0)
    store.version = LOCK_ROOM_VERSION
    key, token = enter(store, 0)
    assert turn(store, key) == Turn(token, True)
    with pytest.raises(StoreFull):
        store.apply(encode(Write([KeyChange(key, b"", LEASE), KeyChange("b", b"", ttl=15.0)])))
    enter(store, 1)
    with pytest.raises(StoreFull) as error:
        enter(store, 2)
    assert error.value.limit in full


def test_a_full_store_lets_a_key_with_a_ttl_be_put_again() -> None:
    """Its new lease replaces the old one. A lease without an attempt gets no room."""
    store, put = new_store(StoreLimits(leases=1), version=1), encode(Write([KeyChange("a", b"", ttl=15.0)]))
    store.apply(put)
    with pytest.raises(StoreFull):
        store.apply(put)
    store.version = LOCK_ROOM_VERSION
    assert decode_written(store.apply(put)) == Written(2, 1)
    with pytest.raises(StoreFull):
        store.apply(encode(Write([], leases=[NewLease(LEASE, 15.0)])))
