"""Which commands count as clean-up, and so pass while a cluster's memory or disks are full."""

import enum
from typing import get_args

import pytest

from octopii import TypedStateMachine, cleanup_commands, command
from octopii.machines import (
    CompositeStateMachine,
    DeferredWorkStateMachine,
    IncrementalStateMachine,
    InstrumentedStateMachine,
    KvStateMachine,
    RegistryStateMachine,
    ShardedStateMachine,
    TaskQueueStateMachine,
    VersionedStateMachine,
)
from octopii.program.cleanup import CleanupCommands
from octopii.sql import SqliteStateMachine
from octopii.sql import messages as sql
from octopii.store.cleanup import IS_CLEANUP, RENEWAL_BYTES, is_cleanup
from octopii.store.messages import Command, Item, KeyChange, NewLease, Write, attempt_key, encode, queue_name
from octopii.typed.call_marks import checked_head


class Kind(enum.Enum):
    OLD = "old"


class Notes(TypedStateMachine, transactional=True):
    @command(cleanup=True)
    def drop(self, kind: Kind) -> None:
        pass

    @command
    def drop_and_add(self) -> None:
        pass

    @command(cleanup=True, name="n" * 40)
    def renamed(self) -> None:
        pass


@cleanup_commands(b"CLEAR", lambda command: command.split()[1] == b"old")
class Cache(KvStateMachine):
    pass


def test_typed_commands_are_recognised_by_their_whole_name():
    """A caller may put a description of its types before the call."""
    marked, drop = CleanupCommands(Notes()), Notes.drop.encode(Kind.OLD)
    assert all(each in marked for each in (drop, checked_head(b"numbers") + drop, Notes.renamed.encode()))
    assert not any(each in marked for each in (Notes.drop_and_add.encode(), b"", b"drop"))


def test_rules_are_inherited_and_a_failing_one_refuses():
    """The function raises `IndexError` for a command of one word."""
    marked = CleanupCommands(Cache())
    assert [each in marked for each in (b"CLEAR", b"DELETE a", b"SET old 1", b"SET new 1", b"SET")] == [1, 1, 1, 0, 0]
    assert b"CLEAR" not in CleanupCommands(KvStateMachine())


def test_marks_count_in_the_parts_that_have_them():
    """Parts may be nested, sharded and wrapped."""
    inner = {"notes": Notes, "cache": lambda: ShardedStateMachine(factory=Cache)}
    parts = {"in": lambda: CompositeStateMachine(inner), "kv": lambda: IncrementalStateMachine(KvStateMachine)}
    marked = CleanupCommands(InstrumentedStateMachine(CompositeStateMachine(parts), timer=float))
    drop = Notes.drop.encode(Kind.OLD)
    assert all(
        each in marked for each in (b"in:notes:" + drop, b"in:cache:CLEAR", b"in:cache:SET old 1", b"kv:DELETE a")
    )
    assert not any(each in marked for each in (drop, b"kv:" + drop, b"kv:CLEAR", b"kv:SET old 1", b"DELETE a"))


@pytest.mark.parametrize(
    ("cls", "passes", "adds"),
    [
        (VersionedStateMachine, b"DELETE a", b"SET a 1"),
        (RegistryStateMachine, b"HEARTBEAT a", b"REGISTER a host 1"),
        (TaskQueueStateMachine, b"EXTEND\t1", b"SUBMIT\ta"),
        (DeferredWorkStateMachine, b"FINISH\t1\t1\ta", b"REQUEST\ta"),
    ],
)
def test_ready_made_state_machines_keep_what_they_have(cls, passes, adds):
    """Time goes on in a full cluster, so their renewals have to pass."""
    marked = CleanupCommands(cls())
    assert (passes in marked, adds in marked) == (True, False)


def test_a_wrong_mark_is_refused():
    """Each error shows the right form."""
    for wrong in (lambda: cleanup_commands(Cache), lambda: cleanup_commands("DELETE"), cleanup_commands):
        with pytest.raises(TypeError, match="takes bytes or functions"):
            wrong()
    with pytest.raises(TypeError, match=r"@command\(cleanup=True\)"):
        cleanup_commands(b"DELETE")(Cache.apply)
    with pytest.raises(TypeError, match="True or False"):
        command(cleanup="yes")(Notes.drop.function)


@pytest.mark.parametrize(
    ("statements", "passes"),
    [
        (["/* old */ DELETE FROM t"], True),
        (["select id from t", "savepoint a", "drop table t", "release a"], True),
        (["WITH old(id) AS (SELECT 1), replace AS (VALUES (2)) DELETE FROM t WHERE id IN old"], True),
        (["WITH old AS (SELECT 'delete') INSERT INTO t SELECT * FROM old"], False),
        (["DELETE FROM t", "INSERT INTO t VALUES (1)"], False),
        (["UPDATE t SET a = NULL"], False),
    ],
)
def test_sql_passes_if_it_only_deletes(statements, passes):
    """That holds for single statements and for transactions, unless a part was uploaded."""
    marked, given = CleanupCommands(SqliteStateMachine()), [sql.Statement(each) for each in statements]
    assert (sql.encode(sql.Execute(given)) in marked) == passes
    assert (sql.encode(sql.Commit(sql.Transaction(0.0, 1, given, []))) in marked) == passes
    assert sql.encode(sql.Commit(sql.Transaction(0.0, 1, given, [], uploaded_bytes=1))) not in marked
    assert sql.encode(sql.Upload(1, False, 0, b"", 1)) not in marked


def test_every_command_of_the_store_is_classed():
    """A new one needs a row in `IS_CLEANUP`."""
    assert {*IS_CLEANUP, Write} == set(get_args(Command))


def test_a_write_of_keys_passes_if_it_deletes_renews_or_asks_for_a_lock():
    """A renewal needs a key that would expire, and does not make it much larger."""
    held = {"leased": Item(b"9", 1, 1, lease=1), "plain": Item(b"9", 1, 1)}
    lease, attempt = NewLease(7, 10.0), KeyChange(attempt_key(queue_name("lock", "a"), 7), b"me", lease=7)
    delete, renew = KeyChange("plain", None), KeyChange("leased", b"10", ttl=10.0)
    passing = [Write([delete]), Write([delete, renew]), Write([attempt], leases=[lease])]
    adding = [
        Write([delete, KeyChange("new", b"")]),
        Write([delete], leases=[lease]),
        Write([], leases=[lease]),
        Write([KeyChange("leased", b"9")]),
        Write([KeyChange("leased", bytes(RENEWAL_BYTES + 1), ttl=10.0)]),
        *(Write([KeyChange(key, b"9", ttl=10.0)]) for key in ("plain", "new")),
    ]
    assert [each for each in passing + adding if is_cleanup(encode(each), held.get)] == passing
    assert not is_cleanup(b"no command", held.get)
