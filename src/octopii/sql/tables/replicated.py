"""`ReplicatedWithTables`: a typed class that owns a database.

The first bytes of a call tell a typed call from a message of `octopii.sql`, which goes to the tables. A snapshot is
nested like that of a composite: the SQLite file, and then the fields. So of a node's parts, only a pre-copy has to know
that there are two halves (`machines/split.py`). It reaches them through `ClassDatabase`.
"""

import functools
import inspect
import tempfile
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import suppress
from threading import get_ident
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self, TypeVar

import msgspec
from xxhash import xxh3_64_hexdigest

from octopii.machine_api.background import BackgroundQuery, background_queries
from octopii.machine_api.cleanup import cleanup_commands
from octopii.machine_api.database import FIELDS, TABLES, ClassDatabase, HasDatabase
from octopii.machine_api.snapshot_format import SQLITE_HEADER
from octopii.machines.composite import SQL_MESSAGE, nested_snapshot, read_nested, verify_parts
from octopii.sql.cleanup import only_deletes
from octopii.sql.client_queries import parse_query, tries_write
from octopii.sql.database_file import split_snapshot
from octopii.sql.engine.calls import check_functions, library_versions
from octopii.sql.messages import Result, Statement
from octopii.sql.tables.access import COMMAND, QUERY, REFUSALS, Access, Mode
from octopii.sql.tables.concurrent import ConcurrentMethod
from octopii.sql.tables.database import Tables, require_read
from octopii.sql.tables.db import Db
from octopii.sql.tables.rehearsal import Rehearsal
from octopii.sql.tables.rows_only import RowsOnly, new_rows_only, rows_only_class
from octopii.sql.tables.transaction import CommandTransaction
from octopii.state_machine import Buffer, Clock, Snapshot, StateMachine, environment_of, restore_snapshot
from octopii.typed.commands import decode_call
from octopii.typed.encoding.layouts import MAX_CACHED_LAYOUTS
from octopii.typed.machine import Replicated, declared_types, standard
from octopii.typed.tracking.state import TrackedState
from octopii.typed.transactional import ALWAYS_TRANSACTIONAL

T = TypeVar("T")

_FINAL: Final = ("apply", "query", "snapshot", "verify_snapshot", "restore", "migrate", "db")
"""An override of one of these would have to know about both halves."""

_SETTINGS: Final = frozenset({"db", "schema", "sql_functions", "sql_libraries"})


@cleanup_commands(only_deletes)
class ReplicatedWithTables(Replicated, HasDatabase):
    """A `Replicated` class with SQL tables. A command changes its fields, rows and jobs together, or none of them.

    Commands and queries run SQL with `self.db`, and other programs with `octopii.sql.connect`. The class may set
    `sql_functions` and `sql_libraries`, as a subclass of `SqliteStateMachine` does. It cannot override `apply`,
    `query`, `snapshot`, `verify_snapshot`, `restore` or `migrate`.

    Example::

        class Sales(sql.ReplicatedWithTables):
            schema = ("CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INTEGER NOT NULL)",)
            total: int = 0

            @command
            def sell(self, cents: int) -> int:
                self.total += cents
                return self.db.execute("INSERT INTO sale (cents) VALUES (?)", (cents,)).lastrowid

        assert Sales().sell(250) == 1

    A query with `concurrent=True` runs on another thread, also when you `observe` it, though an observer still limits
    how often it runs. Its clock has the time of the state that it sees.

    - It can use `self.db`, `self.clock`, `self.rng`, constants, and the methods, properties and queries that read no
      field. A `cached_property` is computed anew in each call.
    - A node runs 8 such calls at once, together with the slow reads of SQL clients. Beyond that, each method can still
      run one, so a lookup does not wait for reports. At most `MAX_WAITING` calls of a method wait, and further ones
      raise `Overloaded`.
    - SQLite's own log grows while a report runs. After `MAX_WAL_GROWTH_BYTES`, the node empties it as soon as the
      running reports have ended. A call that has begun meanwhile and is still running then begins again.
    - Let SQL do the work. A long loop in Python competes with the commands for the GIL.
    - A command or a plain query can call it. It then runs as a part of that method, and commands wait for it.
    """

    schema: ClassVar[Sequence[str]] = ()
    """SQL scripts that create the tables. Each runs once, so change the tables by appending a script.

    The table `octopii_schema` lists the scripts that have run. In those, you can edit only comments, spaces and the
    last semicolon. Stopping a node ends a running script without harm. A script may contain:

    - One BEGIN and COMMIT, and the pragmas that clients can set. A pragma such as `legacy_alter_table` ends with its
      script.
    - A dump of `sqlite3` or of Python's `iterdump`, of up to 8 MiB. To move an application in, prefer the output of
      `.schema`, and then load the rows with `.import` in `octopii sql`.
    - The date and random numbers. A script gets the time of the last command or compaction. That is at most a minute
      old in a running cluster, and as old as the backup after a restore. An empty database has neither, and every
      script also has to run on one. So a script can fill existing rows, but the first rows that scripts insert need
      constants, also in place of a default, and a later backfill has to leave them out.
    - Long statements. Each can take `MAX_STEPS`, and 1,000 more steps for each row of the database.

    Temporary tables and ATTACH are refused. So are FTS3 and FTS4, because they lose hits of very common words. In a
    script, ANALYZE always examines all rows, so run it with `octopii sql` instead.

    A script that drops a table or has `PRAGMA foreign_keys=OFF` runs wholly without foreign keys, so nothing cascades.
    It fails at its end if it leaves a row that refers to a missing one.

    A deploy stops before the switch if its new scripts, taken together, lose an index or a trigger of a remaining
    table, or leave a view, a trigger or a foreign key broken. If an index or a trigger should go, drop it by name. That
    is not needed if its column is gone, or if another index or a constraint does its work. Constraints such as UNIQUE
    are not compared, because a copy of the table is the way to remove them. A new cluster or a restored backup only
    logs a warning, because these scripts may have run elsewhere. To end a warning about an old script, append one that
    repairs it.
    """

    __slots__ = ("__access",)
    if TYPE_CHECKING:  # at run time, an annotation would declare a field
        __access: Access

    def __init_subclass__(cls, **options: Any) -> None:
        """Raises `TypeError` for an invalid `schema`, and for an override that would leave out the tables."""
        super().__init_subclass__(**options)
        if not isinstance(cls.schema, tuple | list) or not all(isinstance(each, str) for each in cls.schema):
            raise TypeError(
                f'{cls.__name__}.schema has to be a tuple of scripts, such as ("CREATE TABLE ...",) with its comma'
            )
        own_bases = [base for base in cls.__mro__ if base not in ReplicatedWithTables.__mro__]
        for name in _FINAL:
            if any(name in vars(base) for base in own_bases):
                raise TypeError(f"{cls.__name__} has tables, so it cannot override {name}: remove or rename it")

        if compact := _unguarded(cls, "compact"):
            cls.compact = cls.__with_tables(compact)  # type: ignore[assignment,method-assign]

        # Nothing clears a cached property when rows change, and a member that has restarted would compute it anew.
        for name in {name for base in own_bases for name in vars(base)}:
            is_cached = isinstance(inspect.getattr_static(cls, name), functools.cached_property)
            if is_cached and (compute := _unguarded(cls, name)):
                guarded = functools.cached_property(cls.__without_db(compute))
                guarded.__set_name__(cls, name)
                setattr(cls, name, guarded)

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        """Create the instance. Raises `TypeError` if a script fails on an empty database."""
        for name in sorted(_SETTINGS.intersection(declared_types(cls))):
            remedy = "rename it" if name == "db" else "remove its annotation, or rename it"
            raise TypeError(f"{cls.__name__} has tables, so {name} cannot be a field: {remedy}")
        state_machine = super().__new__(cls, *args, **kwargs)
        state_machine.__access = Access(state_machine.__new_tables())
        if any(method.is_concurrent for method in cls._methods.values()):
            state_machine.__access.rows_only_class = rows_only_class(cls)
        return state_machine

    def __new_tables(self) -> Tables:
        tables = Tables(_check_tables(type(self), tuple(self.schema)))
        tables.use_clock(self.clock)
        return tables

    def __getstate__(self) -> dict[str, Any]:
        """Raises `TypeError`."""
        raise TypeError(
            f"a copy of {type(self).__name__} would lack its rows: use octopii.testing.migrate_state(new, original)"
        )

    def use_clock(self, clock: Clock) -> None:
        """Use `clock` here and in the tables."""
        if environment_of(clock).is_replicated and self.__access.tables.is_temporary:
            raise ValueError(f"this {type(self).__name__} has used its tables outside a node: create a new one")
        super().use_clock(clock)
        self.__access.tables.use_clock(clock)

    def _octopii_database(self) -> ClassDatabase:
        return _TablesDatabase(self, self.__access)

    # --- statements ---------------------------------------------------------------------------------------------------

    @property
    def db(self) -> Db:
        """Runs SQL in a command or query. Like a connection of `sqlite3`, it has `execute` and `executemany`.

        Loop over a cursor, or use `fetchone`, `fetchmany`, `fetchall`, `rowcount`, `lastrowid` and `description`. Rows
        are tuples, and `description` has the names of their columns. Parameters are a sequence or a mapping of None,
        int, float, str and bytes. Anything else raises `ProgrammingError`, and so do NaN and an integer of more than 64
        bits.

        - A command may catch an error such as `IntegrityError`, which undoes only that statement, or the failure of a
          command that it calls, which undoes only that call. But if SQLite has rolled back the whole transaction, as
          after OR ROLLBACK or at the limits of a statement, the command fails anyway. So does a command that leaves a
          deferred foreign key violated.
        - If one set of `executemany` fails or is refused, the sets before it stay, as in `sqlite3`.
        - A command keeps the parameters of all its statements in memory, and fails above `MAX_PARAMETER_BYTES`.
        - A statement raises `RecursionError` within 64 levels of Python's recursion limit. Walk a long chain with a
          loop, or with WITH RECURSIVE.
        - `compact` can change rows, and `next_wakeup` can read them. `__init__`, `@migrates` and a `cached_property`
          cannot run statements, because the nodes run them at different times.
        """
        return Db(self.__execute)

    def _octopii_without_fields(self) -> Any:
        # An override may be a plain query that calls a concurrent one through `super()`.
        return new_rows_only(self.__access.rows_only_class or rows_only_class(type(self)), self.db, self.clock)

    def __execute(self, statement: Statement) -> Result:
        access = self.__access
        mode = access.mode(self._tracker)
        if mode is COMMAND:
            return access.transaction.execute(statement)  # type: ignore[union-attr]
        if mode is QUERY:
            require_read(statement)
            return access.tables.read(statement)
        if mode is Mode.QUERY_IN_COMMAND:
            require_read(statement)
            return access.transaction.execute(statement)  # type: ignore[union-attr]
        if mode is Mode.REPLICATED_QUERY:
            require_read(statement)
            return access.tables.read_replicated(statement)
        if mode is Mode.PLAIN_OBJECT:
            result: Result = self._as_command(self.__execute, statement)
            return result
        raise RuntimeError(REFUSALS[mode])

    def _as_command(self, function: Callable[[Any], Any], argument: Any) -> Any:
        return super()._as_command(functools.partial(self.__run_command, function), argument)

    def __run_command(self, function: Callable[[Any], Any], argument: Any) -> Any:
        """Run a function for which the tracker of the fields has begun a command."""
        access = self.__access
        if not isinstance(self._tracker, TrackedState):  # cluster version 1 has no transactions
            return function(argument)
        if access.transaction is not None:
            return access.transaction.run_nested(function, argument)
        access.transaction = CommandTransaction(access.tables)
        access.command_thread = get_ident()
        try:
            return access.transaction.run_command(function, argument, self._tracker.commit_after)
        finally:
            access.transaction = None
            access.command_thread = 0

    @staticmethod
    def __without_db(method: Callable[[Any], T]) -> Callable[[Any], T]:
        @functools.wraps(method)
        def without_db(self: ReplicatedWithTables) -> T:
            if isinstance(self, RowsOnly):  # it keeps the value only until the end of its query
                return method(self)
            with self.__access.forbidden():
                return method(self)

        return without_db

    # --- calls --------------------------------------------------------------------------------------------------------

    @standard
    def apply(self, command: bytes) -> bytes:
        """Run a `@command`, or a command of `octopii.sql`."""
        if SQL_MESSAGE.match(command):
            self.__access.require_no_command()
            return self.__access.tables.apply(command)
        return super().apply(command)

    @background_queries
    def query(self, command: bytes) -> bytes | BackgroundQuery:
        """Run a `@query`, or a query of `octopii.sql`."""
        if SQL_MESSAGE.match(command):
            self.__access.require_no_command()
            message = parse_query(command)
            return self.__access.tables.client_queries.run(message, self.clock)
        if self.__access.rows_only_class is not None and (concurrent := self.__begin_concurrent(command)) is not None:
            return concurrent
        return super().query(command)

    def __begin_concurrent(self, call: bytes) -> ConcurrentMethod | None:
        """Return None unless a replica has passed on the call of a concurrent query."""
        access = self.__access
        run = self.clock.octopii_environment.query_run
        try:
            method = self._methods.get(decode_call(call)[0])
        except msgspec.DecodeError:
            return None
        if run is None or method is None or not method.is_concurrent:
            return None
        assert access.rows_only_class is not None
        return ConcurrentMethod(call, access.rows_only_class, access.tables, run, super().query)

    @standard
    def compact(self) -> None:
        """Free what the database no longer needs. That also happens if an override does not call this method."""
        self.__compact_tables()
        super().compact()

    def __compact_tables(self) -> None:
        if self.__access.transaction is None:  # otherwise an override has called `super()`, and it is done already
            self.__access.tables.compact()

    @staticmethod
    def __with_tables(compact: Callable[[Any], None]) -> Callable[[Any], None]:
        @functools.wraps(compact)
        def with_tables(self: ReplicatedWithTables) -> None:
            self.__compact_tables()
            self._as_command(compact, self)  # the method of a plain mixin does not do that itself

        return with_tables

    # --- snapshots ----------------------------------------------------------------------------------------------------

    @standard
    def snapshot(self) -> Any:
        """Return a frozen view of the tables and the fields."""
        self.__access.require_no_command()
        return nested_snapshot(self.__halves())

    def verify_snapshot(self, data: memoryview) -> Iterator[None]:
        """Check the tables and the fields of a snapshot."""
        return verify_parts(self.__halves(), data)

    @standard
    def migrate(self, version: int, data: memoryview) -> Buffer:
        """Leave the fields to `restore`, unless the snapshot is from before the class had tables."""
        return data if _has_tables(data) else _Fields(self, self.__access).migrate(version, data)

    @standard
    def restore(self, data: memoryview) -> None:
        """Replace the tables and the fields, or neither. The tables begin empty if the snapshot has none."""
        self.__access.require_no_command()
        saved_tables, version, saved_fields = _split_snapshot(data, self.snapshot_version)
        tables = self.__new_tables()
        tables.restore(saved_tables)
        try:
            restore_snapshot(_Fields(self, self.__access), version=version, data=saved_fields)
        except BaseException:
            tables.retire()
            raise
        self.__access.tables.retire()
        self.__access.tables = tables

    def __halves(self) -> dict[str, StateMachine]:
        return {TABLES: self.__access.tables, FIELDS: _Fields(self, self.__access)}


setattr(ReplicatedWithTables, ALWAYS_TRANSACTIONAL, True)


def _unguarded(cls: type, name: str) -> Callable[[Any], Any] | None:
    """Return a function that runs a method or cached property of the user; None if a class with tables has wrapped it.

    One that is inherited is looked up at each call. A copy in `cls` would hide the overrides of its later siblings.
    """
    owner = next(base for base in cls.__mro__ if name in vars(base))
    if owner is not cls and issubclass(owner, ReplicatedWithTables):
        return None
    attribute = vars(owner)[name]

    def call(state_machine: Any) -> Any:
        if owner is cls:
            found = attribute.__get__(state_machine, type(state_machine))
        else:
            found = getattr(super(cls, state_machine), name)
        return found if isinstance(attribute, functools.cached_property) else found()

    call.__name__ = name
    call.__doc__ = attribute.__doc__
    return call


class _Fields(StateMachine):
    """Saves and restores an object without its tables."""

    def __init__(self, owner: ReplicatedWithTables, access: Access) -> None:
        self._owner = owner
        self._wrapped = owner  # so that errors name that class
        self._access = access
        self.snapshot_version = owner.snapshot_version

    def apply(self, command: bytes) -> bytes:
        raise AssertionError("commands go to the whole object")

    def snapshot(self) -> Snapshot:
        return Replicated.snapshot(self._owner)

    def verify_snapshot(self, data: memoryview) -> Iterator[None]:
        return Replicated.verify_snapshot(self._owner, data)

    def migrate(self, version: int, data: memoryview) -> Buffer:
        with self._access.forbidden():
            return Replicated.migrate(self._owner, version, data)

    def restore(self, data: memoryview) -> None:
        Replicated.restore(self._owner, data)


def _has_tables(data: memoryview) -> bool:
    """A snapshot of fields alone has another header."""
    return data[: len(SQLITE_HEADER)] == SQLITE_HEADER


def _split_snapshot(data: memoryview, own_version: int) -> tuple[memoryview, int, memoryview]:
    """Return the tables of a snapshot, the version of its fields, and the fields. Raises `ValueError`."""
    if not _has_tables(data):  # `migrate` has converted it already
        return memoryview(b""), own_version, data
    with suppress(ValueError):
        halves = read_nested(data)
        if halves.keys() == {TABLES, FIELDS}:
            return halves[TABLES][1], *halves[FIELDS]
    try:
        split_snapshot(data)
    except ValueError:  # it is no whole database either
        raise ValueError(
            f"the snapshot is truncated or corrupt: its {len(data):,} bytes do not end with the fields of a class with "
            "tables; restore a whole copy"
        ) from None
    raise ValueError(
        "this is the snapshot of a database, which a class with tables cannot adopt: run both as parts of a "
        "CompositeStateMachine, and copy the rows with an SQL client"
    )


@functools.lru_cache(MAX_CACHED_LAYOUTS)
def _check_tables(cls: type[ReplicatedWithTables], schema: tuple[str, ...]) -> Rehearsal:
    """Raise `TypeError` for invalid SQL functions, or if a script fails on an empty database.

    All instances of the class share the result.
    """
    functions = getattr(cls, "sql_functions", ())
    check_functions(functions, [library for base in cls.__mro__ for library in vars(base).get("sql_libraries", ())])
    # A new cluster would otherwise find a mistake only at its first statement, and could then take no snapshot.
    rehearsal = Rehearsal(cls.__name__, schema, functions)
    try:
        # A host without a temporary directory can still run a node.
        with suppress(OSError), tempfile.TemporaryDirectory(prefix="octopii-") as directory:
            rehearsal.run(directory)
    except ValueError as error:
        raise TypeError(str(error)) from None
    return rehearsal


class _TablesDatabase(ClassDatabase):
    """A class with tables, as a node sees it."""

    __slots__ = ("_access", "_owner")

    tries_write = staticmethod(tries_write)

    def __init__(self, owner: ReplicatedWithTables, access: Access) -> None:
        self._owner = owner
        self._access = access

    def library_versions(self) -> str:
        return library_versions(self._owner)

    def query_quickly(self, query: bytes) -> bytes | None:
        return self._access.tables.query_quickly(query) if SQL_MESSAGE.match(query) else None

    def rows(self) -> StateMachine:
        return self._access.tables

    def fields(self) -> StateMachine:
        return _Fields(self._owner, self._access)

    def retire(self) -> None:
        self._access.tables.retire()

    def schema_hash(self) -> str:
        return xxh3_64_hexdigest(ascii(self._access.tables.schema).encode())

    def script_hashes(self) -> Mapping[str, int]:
        return self._access.tables.script_hashes()

    def find_defects(self) -> list[str]:
        return self._access.tables.find_defects()

    def followed_version(self) -> int:
        return self._access.tables.scripts.followed_version

    def run_due_scripts(self) -> None:
        self._access.tables.run_due_scripts()

    def repeat_transaction(self, transaction: bytes) -> None:
        self._access.tables.repeat_transaction(transaction)

    def dump_rows(self) -> bytes:
        return self._access.tables.dump()
