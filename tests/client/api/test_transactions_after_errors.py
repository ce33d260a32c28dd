"""A transaction of keys reports what has happened, also to a program that catches an error and continues.

Generated programs check three rules: what was reported as done is stored once, what was reported as not done is absent,
and what has an unknown outcome is stored at most once. The tests after them each show one case.
"""

import asyncio
import contextlib
import itertools
import random
import threading
from unittest import mock

import pytest

from octopii import (
    CallTimeout,
    Conflict,
    NoLeader,
    NotApplied,
    OctopiiError,
    OutcomeUnknown,
    Rejected,
    StoreFull,
)
from octopii.client.api.kv import BlockingTransaction
from tests.client.api.unreliable_store import COUNTER, FAULTS, Interrupted, Tasks, Threads, UnreliableStore

SEEDS = 100
MAX_ROUNDS = 40
"""Rounds after which a loop counts as endless. The faults are too rare to fail that many in a row."""

CANCELLED = (asyncio.CancelledError, Interrupted)
ERRORS = (OctopiiError, *CANCELLED)
ALLOWED = {"done": {1}, "not done": {0}, "unknown": {0, 1}}

both_kinds = pytest.mark.parametrize("kind", [Tasks, Threads])


class Abandoned(Exception):
    """A program leaves its block."""


class Program:
    """One task or thread. It notes for each of its keys what it was told."""

    def __init__(self, name, seed, store, tx, *, is_alone, has_faults):
        self.name = name
        self.random = random.Random(f"{seed} {name}")
        self.store = store
        self.runner = store.runner
        self.tx = tx
        self.is_alone = is_alone
        self.has_faults = has_faults
        self.reports = {}
        self.last_keys = []
        """The keys that a repeated `commit()` is about."""
        self._numbers = itertools.count()

    async def run(self):
        """Run some transactions on the same object."""
        for _ in range(4):
            style = self.random.choice([self.bare, self.block, self.block_with_commit, self.retry_helper])
            await style(self.new_keys())

    def new_keys(self):
        """Return keys that nobody has written."""
        return [f"{self.name}/{next(self._numbers)}" for _ in range(self.random.randint(1, 2))]

    def report(self, keys, error):
        """Note the outcome of a commit."""
        if keys and self.reports.get(keys[0]) == "done":  # a further commit can only send the keys of other programs
            assert error is None or not self.is_alone
            return
        if error is None:
            assert all(self.store.stored[key] for key in keys), f"{keys} were reported before they were stored"
            outcome = "done"
        elif isinstance(error, NotApplied | Rejected):
            outcome = "not done"
        elif isinstance(error, (OutcomeUnknown, *CANCELLED)):
            outcome = "unknown"
        else:  # the transaction has refused to commit, so an earlier report still holds
            assert not error.retryable
            assert self.has_faults, "a commit was refused, although nothing had failed"
            assert not self.is_alone or keys[0] in self.reports, "a new transaction was refused"
            outcome = self.reports.get(keys[0], "unknown")
        self.reports.update(dict.fromkeys(keys, outcome))

    async def fill(self, keys):
        """Read and write. The program continues after a read that has failed."""
        for key in keys:
            self.reports.pop(key, None)
        with contextlib.suppress(*ERRORS):
            if self.random.random() < 0.3:
                await self.runner.call(self.tx.get_prefix, COUNTER)
            if self.random.random() < 0.7:
                item = await self.runner.call(self.tx.get, COUNTER)
                if self.is_alone:  # shared reads belong to whichever commit comes first
                    self.tx.put(COUNTER, str(int(item.value) + 1 if item else 1))
        for key in keys:
            self.tx.put(key, "1")
            await self.runner.pause()

    async def commit(self, keys):
        """Call `commit()` once, and return its error."""
        self.last_keys = keys
        error = None
        try:
            await self.runner.call(self.tx.commit)
        except ERRORS as caught:
            error = caught
        self.report(keys, error)
        await self.runner.pause()
        return error

    async def repeat_commit(self, keys):
        """Repeat only `commit()`, after each error that a careless program may take for a passing one."""
        for _ in range(MAX_ROUNDS):
            if self.random.random() < 0.2:
                with contextlib.suppress(*ERRORS):
                    await self.runner.call(self.tx.get, COUNTER)
                    self.last_keys = []  # a read that succeeds begins a new transaction
                    return
            error = await self.commit(keys)
            if not isinstance(error, (NotApplied, Rejected, OutcomeUnknown, *CANCELLED)):
                break
        else:
            raise AssertionError(f"a loop around commit() does not end: {error!r}")
        if self.random.random() < 0.3:
            await self.commit(keys)

    async def bare(self, keys):
        """Commit without a block. After an error, repeat the call, continue with other keys, or give up."""
        await self.fill(keys)
        if await self.commit(keys) is not None:
            choice = self.random.choice(["repeat", "repeat", "continue", "give up"])
            if choice == "repeat":
                await self.repeat_commit(keys)
            elif choice == "continue":
                await self.bare(self.new_keys())

    async def block(self, keys):
        """Let the end of a block commit, or leave the block with an exception. Then perhaps call `commit()`."""
        try:
            async with self.runner.block(self.tx):
                await self.fill(keys)
                if self.has_faults and self.random.random() < 0.2:
                    raise Abandoned
        except Abandoned:  # the commit of another program may have taken the keys already
            self.reports.update(dict.fromkeys(keys, "not done" if self.is_alone else "unknown"))
        except ERRORS as error:
            self.report(keys, error)
        else:
            self.report(keys, None)
        await self.runner.pause()
        if self.random.random() < 0.5:
            await self.repeat_commit(keys)

    async def block_with_commit(self, keys):
        """Catch the errors of `commit()` inside a block. Its end has to send only what was put afterwards."""
        later = self.random.choice([[], [], self.new_keys()])
        try:
            async with self.runner.block(self.tx):
                await self.bare(keys)
                if later:
                    await self.fill(later)
        except ERRORS as error:
            has_continued = later or not self.last_keys
            assert has_continued or not self.is_alone, f"the end of the block has raised again: {error!r}"  # noqa: PT017
            if later:
                self.report(later, error)
        else:
            self.report(later, None)
            if self.last_keys and not later:
                await self.repeat_commit(self.last_keys)

    async def retry_helper(self, keys):
        """Repeat the whole transaction for as long as it is reported as not done."""
        in_block = self.random.random() < 0.5
        for _ in range(MAX_ROUNDS):
            if in_block:
                await self.block(keys)
            else:
                await self.fill(keys)
                await self.commit(keys)
            if self.reports[keys[0]] != "not done":
                return
        raise AssertionError("a loop around the whole transaction does not end")


def check_seed(kind, seed, count, fault_rate):
    chance = random.Random(seed)
    faults = (chance.choice(FAULTS) if chance.random() < fault_rate else None for _ in itertools.count())
    store = UnreliableStore(kind(seed), faults)
    tx = store.transaction()
    programs = [Program(n, seed, store, tx, is_alone=count == 1, has_faults=fault_rate > 0) for n in range(count)]
    store.runner.run(*(each.run() for each in programs))
    store.apply_late_writes()

    for program in programs:
        for key, outcome in program.reports.items():
            assert store.stored[key] in ALLOWED[outcome], f"{key} is {outcome}, and stored {store.stored[key]} times"
    assert not store.lost_updates


@both_kinds
@pytest.mark.parametrize(
    ("count", "fault_rate"), [(1, 0.35), (3, 0.25), (3, 0.0)], ids=["alone", "shared", "no faults"]
)
def test_generated_programs_are_told_what_is_stored(kind, count, fault_rate):
    """The three rules hold, each loop ends, and nothing raises unless a call fails."""
    for seed in range(SEEDS):
        try:
            check_seed(kind, seed, count, fault_rate)
        except AssertionError as error:
            error.add_note(f"to repeat it: check_seed({kind.__name__}, {seed}, {count}, {fault_rate})")
            raise


# --- single cases -----------------------------------------------------------------------------------------------------


class Alone(Threads):
    """Runs calls on the thread of the test."""

    def _switch(self):
        pass


def blocking_transaction(*faults):
    store = UnreliableStore(Alone(), faults)
    return BlockingTransaction(store, None), store


@pytest.mark.parametrize(("fault", "error"), [("no leader", NoLeader), ("full", StoreFull)])
def test_a_commit_that_was_not_applied_is_sent_again(fault, error):
    """The program need not repeat its puts."""
    tx, store = blocking_transaction(fault)
    tx.put("a", "1")
    with pytest.raises(error):
        tx.commit()
    tx.commit()
    assert store.store.find("a").revision == tx.revision


def test_a_commit_that_is_sent_again_still_checks_its_reads():
    """Another client has changed the key during the outage."""
    tx, _ = blocking_transaction(None, "no leader", "conflict")
    tx.get(COUNTER)
    tx.put("a", "1")
    with pytest.raises(NoLeader):
        tx.commit()
    with pytest.raises(Conflict):
        tx.commit()


@pytest.mark.parametrize(("fault", "first"), [("conflict", Conflict), ("timeout after", CallTimeout)])
def test_a_commit_that_cannot_be_repeated_raises_an_error_that_no_retry_loop_catches(fault, first):
    """The first error is its cause."""
    tx, _ = blocking_transaction(None, fault)
    tx.get(COUNTER)
    tx.put("a", "1")
    with pytest.raises(first):
        tx.commit()
    with pytest.raises(OctopiiError, match="the whole transaction") as caught:
        tx.commit()
    assert (type(caught.value), type(caught.value.__cause__)) == (OctopiiError, first)


def test_a_commit_without_changes_is_sent_again_after_a_timeout():
    """It only checks the reads, so it cannot be applied twice."""
    tx, _ = blocking_transaction(None, "timeout after", "conflict")
    tx.get(COUNTER)
    with pytest.raises(CallTimeout):
        tx.commit()
    with pytest.raises(Conflict):
        tx.commit()


def test_an_empty_commit_is_always_sent_again():
    """It only asks whether the fence still holds, so a program may call it in a loop."""
    tx, _ = blocking_transaction("too large")
    with pytest.raises(NotApplied):
        tx.commit()
    tx.commit()


def test_a_block_that_has_caught_the_error_of_its_commit_ends_without_a_revision():
    """Its end neither sends the changes again nor raises the error again."""
    tx, store = blocking_transaction("no leader")
    tx.put("earlier", "1")
    with tx, contextlib.suppress(NoLeader):
        tx.commit()
    assert (tx.revision, store.stored) == (0, {})


def test_an_empty_block_does_not_repeat_an_earlier_commit():
    """The next round of a retry loop may find that it has nothing to write."""
    tx, store = blocking_transaction("no leader")
    with pytest.raises(NoLeader), tx:
        tx.put("a", "1")
    with tx:
        pass
    tx.commit()
    assert not store.stored


def test_a_commit_whose_error_has_ended_its_block_is_sent_again():
    """It makes no difference whether the program or the end of the block has called it first."""
    tx, store = blocking_transaction("no leader")
    tx.put("a", "1")
    with pytest.raises(NoLeader), tx:
        tx.commit()
    tx.commit()
    assert store.stored == {"a": 1}


def test_a_retry_loop_may_leave_its_puts_to_other_threads():
    """The thread that commits gets the error of the cluster, and then stores only the puts of its second round."""
    tx, store = blocking_transaction("no leader")

    def run(key):
        helper = threading.Thread(target=tx.put, args=(key, "1"))
        helper.start()
        helper.join()
        tx.commit()

    with pytest.raises(NoLeader):
        run("first")
    run("second")
    assert store.stored == {"second": 1}


def test_concurrent_reads_of_a_key_return_the_revision_that_the_commit_checks():
    """The key changes between the two replies. Otherwise, the commit would accept a write that rests on the first."""
    store = UnreliableStore(Tasks(), [None, "conflict"])
    store.runner.pause = lambda: asyncio.sleep(0)

    async def read_twice():
        tx = store.transaction()
        return await asyncio.gather(tx.get(COUNTER), tx.get(COUNTER))

    assert asyncio.run(read_twice()) == [None, None]


def run_program(kind, program, *faults):
    """Run `program(runner, tx)` as the only task or thread, and return what is stored."""
    store = UnreliableStore(kind(), faults)
    store.runner.run(program(store.runner, store.transaction()))
    return store.stored


@both_kinds
def test_a_block_that_ends_with_only_the_class_of_an_exception_stores_nothing(kind):
    """Programs that call `__exit__` themselves use this to discard a transaction."""

    async def program(runner, tx):
        tx.put("a", "1")
        await runner.call(tx.__aexit__ if kind is Tasks else tx.__exit__, ValueError, None, None)

    assert not run_program(kind, program)


@both_kinds
def test_the_end_of_a_block_calls_commit(kind):
    """Tests of applications patch that method to simulate an outage."""

    async def program(runner, tx):
        with mock.patch.object(type(tx), "commit", side_effect=NoLeader()), pytest.raises(NoLeader):
            async with runner.block(tx):
                tx.put("a", "1")

    assert not run_program(kind, program)


def test_a_patched_commit_may_repeat_the_real_commit_at_the_end_of_a_block():
    """The second call is an ordinary repetition."""
    tx, store = blocking_transaction("no leader")
    commit = tx.commit

    def commit_twice():
        with pytest.raises(NoLeader):
            commit()
        commit()

    with mock.patch.object(tx, "commit", commit_twice), tx:
        tx.put("a", "1")
    assert store.stored == {"a": 1}


def test_a_block_whose_commit_is_patched_away_leaves_no_changes_behind():
    """The next block stores only its own changes."""
    tx, store = blocking_transaction()
    with mock.patch.object(tx, "commit"), tx:
        tx.put("a", "1")
    with tx:
        tx.put("b", "1")
    assert store.stored == {"b": 1}


@both_kinds
@pytest.mark.parametrize("continues", [False, True], ids=["ends", "continues"])
@pytest.mark.parametrize("error", [Abandoned, NoLeader])
def test_a_block_raises_if_an_inner_block_has_lost_its_changes(kind, error, continues):
    """The body or the commit of the inner block has raised. Later changes are not stored without the lost changes."""

    async def outer_block(runner, tx):
        async with runner.block(tx):
            tx.put("outer", "1")
            with contextlib.suppress(error):
                async with runner.block(tx):
                    tx.put("inner", "1")
                    if error is Abandoned:
                        raise Abandoned
            if continues:
                tx.put("later", "1")

    async def program(runner, tx):
        with pytest.raises(OctopiiError, match=f"cannot be committed after {error.__name__}"):
            await outer_block(runner, tx)

    assert not run_program(kind, program, "no leader")


def test_a_commit_in_a_block_raises_if_an_inner_block_has_lost_its_changes():
    """It does not store the later changes alone."""
    tx, store = blocking_transaction("no leader")
    with contextlib.suppress(OctopiiError), tx:
        tx.put("outer", "1")
        with contextlib.suppress(NoLeader), tx:
            tx.put("inner", "1")
        tx.put("later", "1")
        with pytest.raises(OctopiiError, match="cannot be committed after NoLeader"):
            tx.commit()
    assert not store.stored


@pytest.mark.timeout(20)
def test_a_commit_of_a_signal_handler_does_not_wait_for_the_commit_that_it_interrupts(monkeypatch):
    """Both run on one thread. The changes are stored once."""
    tx, store = blocking_transaction()
    send = tx._send

    def interrupt_and_send(*arguments):
        monkeypatch.setattr(tx, "_send", send)
        tx.commit()
        return send(*arguments)

    tx.put("a", "1")
    monkeypatch.setattr(tx, "_send", interrupt_and_send)
    tx.commit()
    assert store.stored == {"a": 1}


def test_a_block_without_earlier_changes_may_repeat_an_inner_block():
    """It has lost nothing of its own."""
    tx, store = blocking_transaction("no leader")
    with tx:
        for _ in range(2):
            with contextlib.suppress(NoLeader), tx:
                tx.put("a", "1")
    assert store.stored == {"a": 1}


@both_kinds
def test_a_commit_warns_if_a_read_has_dropped_the_changes_of_a_failed_commit(kind):
    """It cannot raise, because a retry that finds nothing to write makes the same calls."""

    async def program(runner, tx):
        tx.put("a", "1")
        with pytest.raises(NoLeader):
            await runner.call(tx.commit)
        await runner.call(tx.get, "a")
        with pytest.warns(RuntimeWarning, match="has stored nothing"):
            await runner.call(tx.commit)

    assert not run_program(kind, program, "no leader")


def test_a_commit_in_a_new_block_does_not_warn_of_an_earlier_failure():
    """The block shows that the program has begun again."""
    tx, _ = blocking_transaction("no leader")
    with pytest.raises(NoLeader), tx:
        tx.put("a", "1")
    with tx:
        tx.get("a")
        tx.commit()
    assert tx.get("a") is None
