"""Known bugs of the built-in store: its revisions, leases and locks."""

from collections.abc import Callable
from typing import Any

import msgspec

from octopii.errors import CommandError
from octopii.store.messages import RESERVED, Turn, Write
from octopii.wire.entries import ExpireLeases
from octopii.wire.requests import Done
from tests.mutants.planting import Mutant

Function = Callable[..., Any]


def end_all_leases(right: Function) -> Function:
    """A new leader counts the leases of its predecessor as if nobody had renewed them."""

    def wrong(timers: Any) -> None:
        right(timers)
        timers._now += 1e6

    return wrong


def end_leases_of_any_term(right: Function) -> Function:
    """What a former leader has decided ends leases that were renewed since."""

    def wrong(runner: Any, entry: Any, item: Any, changes: Any) -> None:
        if isinstance(item, ExpireLeases):
            item = msgspec.structs.replace(item, term=entry.term)
        right(runner, entry, item, changes)

    return wrong


def answer_unconfirmed(right: Function) -> Function:
    """A leader answers keep-alives without knowing whether it still leads."""

    def wrong(timers: Any, origin: Any, request: Any) -> None:
        timers._node.outbox.reply(origin, Done(request.request_id))

    return wrong


def wait_for_the_state_machine(right: Function) -> Function:
    """Keep-alives wait until everything has been applied."""

    def wrong(timers: Any, origin: Any, request: Any) -> None:
        log = timers._node.raft._state.log
        if log.applied == log.committed:
            right(timers, origin, request)

    return wrong


def trust_too_long(right: Function) -> Function:
    """A client relies on its lease for longer than the ttl."""

    def wrong(keeper: Any, call_id: int, held: Any, now: float) -> None:
        held.ttl *= 1.5
        right(keeper, call_id, held, now)

    return wrong


def continue_revisions(right: Function) -> Function:
    """A restored cluster goes on where the backup ended, and uses the revisions of the old one again."""

    def wrong(store: Any, cluster_id: bytes, _date: float) -> None:
        store.cluster_id = cluster_id

    return wrong


def grant_to_one_more(right: Function) -> Function:
    """A lock has room for one more than its limit."""

    def wrong(store: Any, query: Any) -> Any:
        turn = right(store, query)
        queue = list(store._queues.get(query.key.rpartition("\0")[0], ()))
        return Turn(turn.token, query.key in queue[: query.limit + 1])

    return wrong


def grant_each_at_once(_right: Function) -> Function:
    """The result of an attempt says that it has got the lock, whoever holds it."""
    return lambda _queue, _key: True


def serve_the_last_first(right: Function) -> Function:
    """The client that has waited least gets the lock."""

    def wrong(store: Any, query: Any) -> Any:
        turn = right(store, query)
        queue = list(store._queues.get(query.key.rpartition("\0")[0], ()))
        return Turn(turn.token, query.key in queue[-query.limit :])

    return wrong


def lose_wake_ups(right: Function) -> Function:
    """Who observes the store learns of nothing that happens later."""

    def wrong(queries: Any, *subjects: Any) -> None:
        if not queries._for_store:
            right(queries, *subjects)

    return wrong


def reuse_tokens(right: Function) -> Function:
    """Attempts that follow each other closely get the same token."""

    async def wrong(lock: Any, lease: Any, deadline: float) -> Any:
        token, is_granted = await right(lock, lease, deadline)
        return token // 64, is_granted

    return wrong


def keep_locks_of_ended_leases(right: Function) -> Function:
    """A lease ends, and its keys stay in their queues."""

    def wrong(store: Any, leases: list[int], on_end: Any) -> Any:
        for number in store._leases.keys() & leases:
            for key in [key for key in store._leases[number].keys if key[0] == RESERVED]:
                store._leases[number].keys.remove(key)
                store._items[key] = msgspec.structs.replace(store._items[key], lease=0)
        return right(store, leases, on_end)

    return wrong


def stay_in_the_queue(_right: Function) -> Function:
    """An attempt that was cancelled or has timed out keeps its lease alive."""
    return lambda _lease: None


def keep_rejected_changes(right: Function) -> Function:
    """The store checks the conditions of a write when it has made the changes."""

    def wrong(store: Any, write: Write, *rules: Any) -> Any:
        try:
            return right(store, write, *rules)
        except CommandError:
            if not write.leases:
                store._change(write.changes)
            raise

    return wrong


def ignore_fences(_right: Function) -> Function:
    """A write with a fence is sent as one without."""
    return lambda kv, message, _fence, timeout: kv._send(message, timeout)


def forget_idempotency_keys(_right: Function) -> Function:
    """A write that has run leaves no record of its key."""
    return lambda *_arguments, **_keywords: None


LEASES = "octopii.replica.cluster.leases:LeaseTimers."
STORE = "octopii.store.store:Store."

STORE_MUTANTS = [
    Mutant("leader change ends leases", 25, LEASES + "_start_all", end_all_leases),
    Mutant(
        "late end of a lease", 25, "octopii.replica.apply.entries:EntryRunner._apply_system", end_leases_of_any_term
    ),
    Mutant("keep-alive unconfirmed", 25, LEASES + "keep_alive", answer_unconfirmed),
    Mutant("slow apply ends leases", 25, LEASES + "keep_alive", wait_for_the_state_machine),
    Mutant("lease trusted too long", 25, "octopii.client.core.lease_keeper:LeaseKeeper.hold", trust_too_long),
    Mutant("revisions used again", 25, STORE + "enter_cluster", continue_revisions, profile="rebuilds"),
    Mutant("two grants at once", 25, STORE + "_turn", grant_to_one_more),
    Mutant("taken lock granted", 25, "octopii.store.lock_queue:LockQueue.holds_with_own_limit", grant_each_at_once),
    Mutant("waiter skipped", 25, STORE + "_turn", serve_the_last_first),
    Mutant("lost wake-up", 25, "octopii.replica.calls.observed_queries:ObservedQueries.on_state_change", lose_wake_ups),
    Mutant("token used again", 25, "octopii.client.api.locks:LockHandle._enter_queue", reuse_tokens),
    Mutant("lock kept after its lease", 25, STORE + "end_leases", keep_locks_of_ended_leases),
    Mutant("cancelled attempt stays", 25, "octopii.client.api.leases:LeaseHandle.end_soon", stay_in_the_queue),
    Mutant("event of a rejected command", 25, STORE + "write", keep_rejected_changes),
    Mutant("fence ignored", 25, "octopii.client.api.kv:KeyReads._send_fenced", ignore_fences),
    Mutant("repeated write applied", 25, "octopii.replica.apply.conditions:keep_result", forget_idempotency_keys),
]
