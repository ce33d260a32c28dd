"""`ReplicatedWithTables`: a typed class that owns a database.

The first bytes of a call tell a typed call from a message of `octopii.sql`, which goes to the tables. A snapshot is
nested like that of a composite: the SQLite file, and then the fields. So of a node's parts, only a pre-copy has to know
that there are two halves (`machines/split.py`).
"""

import functools
import inspect
import sqlite3
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, suppress
from dataclasses import dataclass
from threading import get_ident
from typing import TYPE_CHECKING, Any, ClassVar, Final, Self, TypeVar

from xxhash import xxh3_64_hexdigest

from octopii.machine_api.background import BackgroundQuery, background_queries, begin_query
from octopii.machine_api.cleanup import cleanup_commands
from octopii.machine_api.outbox import ACTIVE
from octopii.machine_api.quick import query_quickly
from octopii.machine_api.snapshot_format import SQLITE_HEADER
from octopii.machines.composite import SQL_MESSAGE, nested_snapshot, read_nested, verify_parts
from octopii.sql.cleanup import only_deletes
from octopii.sql.engine.reads import only_reads
from octopii.sql.messages import Result, Statement
from octopii.sql.tables.database import Tables
from octopii.sql.tables.db import Db
from octopii.sql.tables.transaction import CommandTransaction
from octopii.state_machine import Buffer, Clock, Snapshot, StateMachine, environment_of, pass_clock, restore_snapshot
from octopii.typed.encoding.layouts import MAX_CACHED_LAYOUTS
from octopii.typed.leniency import is_creating
from octopii.typed.machine import Replicated, declared_types, standard
from octopii.typed.method import is_in_query
from octopii.typed.parts import FIELDS, TABLES, fields_and_tables, is_database, retire, write_detector
from octopii.typed.tracking.state import TrackedState
from octopii.typed.transactional import ALWAYS_TRANSACTIONAL

T = TypeVar("T")

_FINAL: Final = ("apply", "query", "snapshot", "verify_snapshot", "restore", "migrate", "db")
"""An override of one of these would have to know about both halves."""

_SETTINGS: Final = frozenset({"db", "schema", "sql_functions", "sql_libraries"})


@dataclass(slots=True)
class _Access:
    """The tables of one object, and what is using them at the moment."""

    tables: Tables
    transaction: CommandTransaction | None = None
    """That of the running command."""
    command_thread: int = 0
    """The thread of that command. A plain object has no apply thread."""
    is_forbidden: bool = False
    """Whether a migration or a cached property is running."""

    @contextmanager
    def forbidden(self) -> Iterator[None]:
        """Refuse statements within the block."""
        was_forbidden = self.is_forbidden
        self.is_forbidden = True
        try:
            yield
        finally:
            self.is_forbidden = was_forbidden

    def require_no_command(self) -> None:
        """Raise `RuntimeError` within a command, whose transaction a snapshot or a client's statement would end."""
        if self.transaction is not None:
            raise RuntimeError("a command can reach the tables only through self.db")


@cleanup_commands(only_deletes)
class ReplicatedWithTables(Replicated):
    """A `Replicated` class with SQL tables. A command changes its fields, rows and jobs together, or none of them.

    Commands and queries run SQL with `self.db`, and other programs with `octopii.sql.connect`. The class may set
    `sql_functions` and `sql_libraries`, as a subclass of `SqliteStateMachine` does.

    Example::

        class Sales(sql.ReplicatedWithTables):
            schema = ("CREATE TABLE sale (id INTEGER PRIMARY KEY, cents INTEGER NOT NULL)",)
            total: int = 0

            @command
            def sell(self, cents: int) -> int:
                self.total += cents
                return self.db.execute("INSERT INTO sale (cents) VALUES (?)", (cents,)).lastrowid

        assert Sales().sell(250) == 1
    """

    schema: ClassVar[Sequence[str]] = ()
    """SQL scripts that create the tables. Each runs once, so change the tables by appending a script."""

    __slots__ = ("__access",)
    if TYPE_CHECKING:  # at run time, an annotation would declare a field
        __access: _Access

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
        state_machine.__access = _Access(state_machine.__new_tables())
        return state_machine

    def __new_tables(self) -> Tables:
        tables = _tables_class(type(self), tuple(self.schema))()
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
        pass_clock(clock, "tables", self.__access.tables)

    # --- statements ---------------------------------------------------------------------------------------------------

    @property
    def db(self) -> Db:
        """Runs SQL in a command or query. Like a connection of `sqlite3`, it has `execute` and `executemany`."""
        return Db(self.__execute)

    def __execute(self, statement: Statement) -> Result:
        access = self.__access
        if access.is_forbidden or is_creating():
            raise RuntimeError(
                "a cached_property, __init__ and migrations cannot use db: write a property, a script or a command"
            )
        environment = environment_of(self.clock)
        only_thread = access.command_thread or environment.apply_thread
        if only_thread and only_thread != get_ident():
            raise RuntimeError(
                "db can be used only on the thread that runs commands and queries: call a query through the node, or "
                "use octopii.sql.connect"
            )
        if self._tracker.is_version_1 and self._tracker.is_running:
            raise RuntimeError("a command can use db only after all members have been upgraded from Octopii 1.0")

        is_query = is_in_query()
        if access.transaction is not None:
            if is_query:
                _require_read(statement)
            return access.transaction.execute(statement)
        if not is_query and not environment.is_replicated:  # a test calls `db` of a plain object
            result: Result = self._as_command(self.__execute, statement)
            return result
        _require_read(statement)
        if ACTIVE.outbox is not None:  # the rows go into the command of another class, or into a digest
            return access.tables.read_replicated(statement)
        return access.tables.read(statement)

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
            return begin_query(self.__access.tables)(command)
        return super().query(command)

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
        return nested_snapshot(self._halves())

    def verify_snapshot(self, data: memoryview) -> Iterator[None]:
        """Check the tables and the fields of a snapshot."""
        return verify_parts(self._halves(), data)

    @standard
    def migrate(self, version: int, data: memoryview) -> Buffer:
        """Leave the fields to `restore`, unless the snapshot is from before the class had tables."""
        return data if _has_tables(data) else self.__migrate_fields(version, data)

    @standard
    def restore(self, data: memoryview) -> None:
        """Replace the tables and the fields, or neither. The tables begin empty if the snapshot has none."""
        self.__access.require_no_command()
        saved_tables, version, saved_fields = _split_snapshot(data, self.snapshot_version)
        tables = self.__new_tables()
        tables.restore(saved_tables)
        try:
            restore_snapshot(self._halves()[FIELDS], version=version, data=saved_fields)
        except BaseException:
            retire(tables)
            raise
        retire(self.__access.tables)
        self.__access.tables = tables

    def _halves(self) -> dict[str, StateMachine]:
        return {TABLES: self.__access.tables, FIELDS: _Fields(self, self.__migrate_fields)}

    def __migrate_fields(self, version: int, data: memoryview) -> Buffer:
        with self.__access.forbidden():
            return super().migrate(version, data)


setattr(ReplicatedWithTables, ALWAYS_TRANSACTIONAL, True)


def _require_read(statement: Statement) -> None:
    if not only_reads(statement):
        raise sqlite3.NotSupportedError("only a command or compact can change rows: make the method a @command")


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
    """Saves and restores an object without its tables. `migrate` is that of its fields."""

    def __init__(self, owner: ReplicatedWithTables, migrate: Callable[[int, memoryview], Buffer]) -> None:
        self._owner = owner
        self._wrapped = owner  # so that errors name that class
        self._migrate = migrate
        self.snapshot_version = owner.snapshot_version

    def apply(self, command: bytes) -> bytes:
        raise AssertionError("commands go to the whole object")

    def snapshot(self) -> Snapshot:
        return Replicated.snapshot(self._owner)

    def verify_snapshot(self, data: memoryview) -> Iterator[None]:
        return Replicated.verify_snapshot(self._owner, data)

    def migrate(self, version: int, data: memoryview) -> Buffer:
        return self._migrate(version, data)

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
    raise ValueError(
        "this is the snapshot of a database, which a class with tables cannot adopt: run both as parts of a "
        "CompositeStateMachine, and copy the rows with an SQL client"
    )


@functools.lru_cache(MAX_CACHED_LAYOUTS)
def _tables_class(owner: type[ReplicatedWithTables], schema: tuple[str, ...]) -> type[Tables]:
    """Return the class of the owner's tables. Raises `TypeError` if a script fails on an empty database."""
    # Scripts may come from files, which the hash of the code does not read. But it covers the names of all classes.
    name = f"Tables{xxh3_64_hexdigest(ascii(schema).encode())}"
    attributes = {
        "owner": owner.__name__,
        "schema": schema,
        "snapshot_version": 1 + len(schema),  # a standby cannot repeat the statements of a program with other tables
        "sql_functions": getattr(owner, "sql_functions", ()),
        "sql_libraries": [library for base in owner.__mro__ for library in vars(base).get("sql_libraries", ())],
    }
    cls: type[Tables] = type(name, (Tables,), attributes)

    # A new cluster would otherwise find a mistake only at its first statement, and could then take no snapshot.
    try:
        with suppress(OSError):  # a host without a temporary directory can still run a node
            (empty := cls()).restore(memoryview(b""))
            retire(empty)
    except ValueError as error:
        raise TypeError(str(error)) from None
    return cls


def _tables_of(state_machine: ReplicatedWithTables) -> StateMachine:
    return fields_and_tables(state_machine)[TABLES]


@fields_and_tables.register
def _fields_and_tables(state_machine: ReplicatedWithTables) -> Mapping[str, StateMachine]:
    return state_machine._halves()


@is_database.register
def _is_database(_state_machine: ReplicatedWithTables) -> bool:
    return True


@write_detector.register
def _write_detector(state_machine: ReplicatedWithTables) -> Callable[[bytes], bool] | None:
    return write_detector(_tables_of(state_machine))


@query_quickly.register
def _query_quickly(state_machine: ReplicatedWithTables, command: bytes) -> bytes | None:
    return query_quickly(_tables_of(state_machine), command) if SQL_MESSAGE.match(command) else None


@retire.register
def _retire(state_machine: ReplicatedWithTables) -> None:
    retire(_tables_of(state_machine))
