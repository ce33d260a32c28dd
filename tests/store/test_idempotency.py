"""The table of idempotency keys."""

import random

from octopii.store import idempotency
from octopii.store.built_in import BuiltInState
from octopii.store.idempotency import MAX_EXPIRED_AT_ONCE, IdempotencyTable, KeyRecord


def record(key, expires, result=b"r", *, is_rejection=False):
    return KeyRecord(expires, b"%d" % key, b"", b"", is_rejection, result)


def copied(table):
    """Return the table after a snapshot of its store."""
    store, other = BuiltInState(), BuiltInState()
    store.idempotency = table
    other.restore(memoryview(b"".join(store.snapshot()())))
    return other.idempotency


def test_results_above_the_limit_go_and_their_keys_stay():
    """The oldest go first. Rejections displace only rejections."""
    table, large = IdempotencyTable(), bytes(16 << 20)
    results, rejections = idempotency.MAX_RESULT_BYTES // len(large), idempotency.MAX_REJECTION_BYTES // len(large)
    for key in range(results + 1):
        table.add(record(key, key, large))
    for key in range(100, 101 + rejections):
        table.add(record(key, key, large, is_rejection=True))
    assert len(table) == results + rejections + 2
    assert {each.id for each in table.capture() if not table.find(each.id, 0).result} == {b"0", b"100"}


def test_one_step_deletes_a_limited_number_of_keys():
    """The others are absent, and one of them that is used again outlives its old record, also in a snapshot."""
    table, last = IdempotencyTable(), MAX_EXPIRED_AT_ONCE
    for key in range(last + 1):
        table.add(record(key, key))
    table.expire(1000)
    assert (len(table), table.find(b"%d" % last, 1000)) == (1, None)
    table.add(again := record(last, 2000))
    for each in (copied(table), table):
        each.expire(1000)
        assert (len(each), each.find(again.id, 2000)) == (1, again)


def test_a_snapshot_has_the_keys_of_its_moment():
    """It is encoded later, on another thread."""
    store = BuiltInState()
    store.idempotency.add(record(1, 10))
    encode = store.snapshot()
    store.idempotency.expire(11)
    store.idempotency.add(record(2, 20))
    store.restore(memoryview(b"".join(encode())))
    assert store.idempotency.capture() == [record(1, 10)]


def test_sizes_of_results_and_snapshots_do_not_change_what_is_applied(monkeypatch):
    """Two tables with other results decide alike, and neither forgets a key early. Times to live and limits vary."""
    for name in ("MAX_RESULT_BYTES", "MAX_REJECTION_BYTES"):
        monkeypatch.setattr(idempotency, name, 100)
    monkeypatch.setattr(idempotency, "MAX_EXPIRED_AT_ONCE", 2)
    rng, tables, expiries, now, seen = random.Random(1), [IdempotencyTable(), IdempotencyTable()], {}, 0, set()
    for step in range(3000):
        now += rng.choice([0] * 20 + [1, 30])
        key, ttl, limit, decisions = rng.randrange(40), rng.choice([5, 50]), rng.choice([15, 25]), set()
        for table in tables:
            is_known = table.find(b"%d" % key, now) is not None
            assert is_known == (now <= expiries.get(key, -1))
            decisions.add("known" if is_known else "new" if table.make_room(limit, now) else "full")
        (decision,) = decisions
        seen.add(decision)
        for table in tables if decision == "new" else ():
            table.add(record(key, now + ttl, bytes(rng.randint(1, 40)), is_rejection=rng.random() < 0.3))
            expiries[key] = now + ttl
        if step % 50 == 0:
            tables[1] = copied(tables[1])
    assert seen == {"known", "new", "full"}
