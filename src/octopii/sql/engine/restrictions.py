"""Refuses what could differ between the hosts of a cluster, or outlast a transaction. Each error names its remedy.

SQLite asks for each table, function and setting of a statement when it prepares it.
"""

from collections.abc import Callable, Iterator
from functools import partial
from typing import Any, Final, NoReturn, TypeAlias

import apsw

from octopii.sql.engine.connection_state import AUTOMERGE_ROW_ID, ConnectionState
from octopii.sql.engine.pragma_tables import PRAGMA_TABLES
from octopii.sql.engine.ranking import bm25
from octopii.sql.engine.search_limit import FIND_INDEXES, SearchLimit, may_rank
from octopii.sql.engine.search_values import check_columns, check_locales
from octopii.sql.flags import FLAGS, QUERY_ONLY
from octopii.sql.messages import Parameters, Value
from octopii.sql.placeholders import NAMED_PLACEHOLDER
from octopii.sql.tokens import first_word, token_matches
from octopii.version import (
    DB_REMEDIES_VERSION,
    FEWER_RESTRICTIONS_VERSION,
    PRAGMAS_VERSION,
    SEARCH_LIMIT_VERSION,
    SURPLUS_PARAMETERS_VERSION,
)

MAX_ROW_ID: Final = 2**63 - 1

ActionCheck: TypeAlias = Callable[[int, str, str], str]
"""Gets an action of SQLite's authorizer and its two names. Returns why it is refused, or an empty text."""

# The last digit of their results depends on the host's mathematical library.
_INEXACT_FUNCTIONS: Final = frozenset({
    "acos", "acosh", "asin", "asinh", "atan", "atan2", "atanh", "cos", "cosh", "exp", "ln", "log", "log10", "log2",
    "pow", "power", "sin", "sinh", "tan", "tanh", "bm25",
})  # fmt: skip

_PORTABLE_FUNCTIONS: Final = _INEXACT_FUNCTIONS - {"bm25"} | {"regexp"}

_VERSION_FUNCTIONS: Final = frozenset({
    "sqlite_version", "sqlite_source_id", "sqlite_compileoption_get", "sqlite_compileoption_used", "fts5_source_id",
})  # fmt: skip

# Settings that only describe the schema, with any argument.
_SCHEMA_PRAGMAS: Final = frozenset({
    "collation_list", "foreign_key_check", "foreign_key_list", "function_list", "index_info", "index_list",
    "index_xinfo", "integrity_check", "quick_check", "table_info", "table_list", "table_xinfo",
})  # fmt: skip

# Settings that are part of the file, or end with the transaction.
_REPLICATED_PRAGMAS: Final = frozenset({"application_id", "defer_foreign_keys", "user_version"})

# Settings that can be read, and have the same value on all members.
_READABLE_PRAGMAS: Final = frozenset({
    "encoding", "foreign_keys", "journal_mode", "page_size", "read_uncommitted", "recursive_triggers", "synchronous",
})  # fmt: skip

# Numbers that describe the file of one member. A snapshot, for example, has another `schema_version`.
_FILE_PRAGMAS: Final = frozenset({"freelist_count", "page_count", "schema_version"})

# What else differs between members. Libraries read these to learn what SQLite can do.
_BUILD_PRAGMAS: Final = frozenset({"auto_vacuum", "compile_options", "max_page_count", "module_list", "pragma_list"})

# For each date function, the number of arguments before its modifiers.
_DATE_FUNCTIONS: Final = {"date": 1, "datetime": 1, "julianday": 1, "strftime": 2, "time": 1, "unixepoch": 1}
_LOCAL_MODIFIERS: Final = ("localtime", "utc")
_MODIFIER_CHARACTERS: Final = len("localtime\0")
_QUOTES: Final = "'\"`[]"

_WRITES: Final = frozenset({apsw.SQLITE_INSERT, apsw.SQLITE_UPDATE, apsw.SQLITE_DELETE})

_SCHEMA_CHANGES: Final = frozenset({
    apsw.SQLITE_ALTER_TABLE, apsw.SQLITE_CREATE_INDEX, apsw.SQLITE_CREATE_TABLE, apsw.SQLITE_CREATE_TRIGGER,
    apsw.SQLITE_CREATE_VIEW, apsw.SQLITE_CREATE_VTABLE, apsw.SQLITE_DROP_INDEX, apsw.SQLITE_DROP_TABLE,
    apsw.SQLITE_DROP_TRIGGER, apsw.SQLITE_DROP_VIEW, apsw.SQLITE_DROP_VTABLE,
})  # fmt: skip


class Restrictions:
    """Decides what statements may do. `reason` says why the last one was refused, or is empty.

    `is_replicated` is for statements that run on every member. Those that only read may also use what differs.
    """

    def __init__(self, *, is_replicated: bool) -> None:
        self._is_replicated = is_replicated
        self._has_functions = False
        self._may_have_index = False  # of FTS5
        self._connection: apsw.Connection | None = None
        self._state: ConnectionState | None = None
        self._search_limit: SearchLimit | None = None
        self._sql = ""
        self._cluster_version = 1
        self.reason: str = ""
        self.is_lifted: bool = False
        """Whether everything is permitted, for statements of this program."""
        self.is_query_only: bool = False
        """Whether the statement has that flag."""
        self.wrote_max_row_id: bool = False
        """Whether the statement has written `MAX_ROW_ID`, after which SQLite chooses row ids at random."""
        self.as_in_1_0: bool = True
        """Whether the transaction is refused what release 1.0 refuses, such as `bm25`."""
        self.is_of_class: bool = False
        """Whether the statements are those of a command or a script, which have no autocommit mode."""
        self.has_prepared_rank: bool = False
        """Whether the connection may have cached a statement with `bm25`, for which SQLite will not ask again."""
        self.has_checked_integrity: bool = False
        self.reads_pragma_table: bool = False
        """Whether a statement with one of `PRAGMA_TABLES` was compiled. Whoever acts on that resets it."""
        self.checks_host_values: bool = False
        """Whether the transaction follows the rules of `HOST_VALUES_VERSION`."""
        self.schema_owner: str = ""
        """The class whose scripts have created the tables, once these have run. Nothing else may change the schema."""
        self.check_script: ActionCheck | None = None
        """The further rules of the script that runs."""

    def install(self, connection: apsw.Connection, state: ConnectionState | None, *, has_functions: bool) -> None:
        """Watch the statements of a connection. If it `has_functions` (`calls.py`), those are not refused.

        A connection has only one authorizer and one update hook, so these also inform its `state`.
        """
        self._connection = connection
        self._state = state
        self._may_have_index = state is not None and state.has_full_text
        self.has_prepared_rank, self._has_functions = False, has_functions
        # Without a function, SQLite would not ask, and say "no such function".
        names = {"regexp"}
        if self._is_replicated:
            # SQLite does not ask for functions in a column that ALTER TABLE has added, nor for the `rank` of FTS5.
            names |= _INEXACT_FUNCTIONS - {"bm25"}
            connection.register_fts5_function("bm25", self._rank)
            connection.set_update_hook(self._on_row)
            self._search_limit = SearchLimit(connection, "bm25")  # a new name would change `pragma_function_list`
        else:
            self._search_limit = SearchLimit(connection, "octopii_search_limit")
            connection.register_fts5_function("octopii_search_limit", self._search_limit.is_decided)
        for name in () if has_functions else names:
            connection.create_scalar_function(
                name, partial(self._refuse_call, name), deterministic=True, flags=apsw.SQLITE_INNOCUOUS
            )
        connection.authorizer = self._authorize

    def begin(self, sql: str, word: str, parameters: Parameters, cluster_version: int) -> None:
        """Begin a statement, whose first word is `word`. Raises an `apsw.Error` if it is refused."""
        self._sql = sql
        self._cluster_version = cluster_version
        self.reason = ""
        self.wrote_max_row_id = False
        if word == "vacuum":
            self._refuse("VACUUM is refused: SQLite uses free pages again, and a backup can be compacted")
        only_modifiers = cluster_version >= FEWER_RESTRICTIONS_VERSION
        lower = sql.lower()
        if _may_use_dates(lower) and _uses_local_time(
            sql, parameters, only_modifiers=only_modifiers, as_in_sqlite=self.checks_host_values
        ):
            self._refuse("the modifiers 'localtime' and 'utc' are refused: use UTC, and convert it in your program")
        if may_rank(lower) and word != "explain":
            self._check_search(sql, parameters)
        if "fts5_locale" in lower and self.checks_host_values and (reason := check_locales(sql, self._find_indexes())):
            self._refuse(reason)

    def _find_indexes(self) -> set[str]:
        """Return the tables of FTS5 in lower case, including those that the transaction has created."""
        return {name.decode(errors="replace").lower() for (name,) in self.query(FIND_INDEXES, [])}

    def query(self, sql: str, parameters: Parameters, read: Callable[[apsw.Cursor], list[Any]] = list) -> list[Any]:
        """Run a statement of our own, even within another one. Nothing is refused, and its steps do not count."""
        assert self._connection is not None
        was_lifted = self.is_lifted
        self.is_lifted = True
        try:
            return read(self._connection.execute(sql, parameters, can_cache=False))
        finally:
            self.is_lifted = was_lifted

    def _check_search(self, sql: str, parameters: Parameters) -> None:
        assert self._search_limit is not None
        if self._is_replicated and self._cluster_version < SEARCH_LIMIT_VERSION:
            return
        # The check may be the first to open an index on this connection, and those steps must not decide a result.
        was_lifted = self.is_lifted
        self.is_lifted = was_lifted or self._is_replicated
        try:
            self.reason = self._search_limit.check(sql, parameters)
        finally:
            self.is_lifted = was_lifted
        if self.reason:
            raise apsw.exception_for(apsw.SQLITE_ERROR)

    def begin_again(self, sql: str) -> None:
        """Like `begin`, for a statement that has run before, unless `checks_parameters` holds for its text."""
        self._sql = sql
        self.reason = ""
        self.wrote_max_row_id = False

    def check_rest(self, cursor: apsw.Cursor, rest: str, parameters: Parameters) -> None:
        """Raise an `apsw.Error` unless the compiled statement may run with the `rest` of the text after it."""
        if first_word(rest):
            raise apsw.ExecutionCompleteError("You can only execute one statement at a time.")
        # apsw keeps surplus parameters for the rest, and so would refuse them only after the statement has run.
        has_surplus = not isinstance(parameters, dict) and len(parameters) > cursor.bindings_count
        if has_surplus and self._cluster_version >= SURPLUS_PARAMETERS_VERSION:
            raise apsw.BindingsError(
                f"Incorrect number of bindings supplied. The current statement uses {cursor.bindings_count}, and there "
                f"are {len(parameters)} supplied."
            )

    def check_prepared(self, cursor: apsw.Cursor) -> None:
        """Raise an `apsw.Error` if the prepared statement may not run."""
        if self.is_query_only and not (cursor.is_readonly or cursor.is_explain):
            self.reason = "attempt to write a readonly database"
            raise apsw.exception_for(apsw.SQLITE_READONLY)
        if cursor.is_explain == 1 and self._is_replicated:
            self._refuse(self._only_in_autocommit("EXPLAIN without QUERY PLAN"))
        if self._may_have_index and self.checks_host_values and (reason := check_columns(cursor, self._find_indexes)):
            self._refuse(reason)

    def _refuse(self, reason: str) -> NoReturn:
        self.reason = reason
        raise apsw.AuthError

    def _refuse_call(self, name: str, *_arguments: object) -> NoReturn:
        self._refuse(self._check_function(name))

    def _rank(self, api: apsw.FTS5ExtensionApi, *weights: Value) -> float:
        assert self._search_limit is not None
        if self._search_limit.is_checking:
            return self._search_limit.is_decided(api)
        if self.as_in_1_0:
            self._refuse_call("bm25")
        return bm25(api, *weights)

    def _on_row(self, action: int, _database: str, table: str, row_id: int) -> None:
        if row_id == MAX_ROW_ID and action != apsw.SQLITE_DELETE:
            self.wrote_max_row_id = True
        elif row_id == AUTOMERGE_ROW_ID and self._state is not None:
            self._state.on_automerge_row(table)

    def _authorize(self, action: int, one: str | None, two: str | None, database: str | None, by: str | None) -> int:
        if action != apsw.SQLITE_READ and self._state is not None:  # it is asked for each column that is read
            self._state.on_prepare(action, one or "", two)
        if self.is_lifted:
            return apsw.SQLITE_OK
        if action == apsw.SQLITE_PRAGMA and one == "page_size" and two:
            return apsw.SQLITE_IGNORE  # dumps begin with it, and it has no effect on a database that exists
        if action == apsw.SQLITE_PRAGMA and (one, database) == ("data_version", "main") and self._is_asked_by_fts5():
            return apsw.SQLITE_OK
        reason = self._check(action, one or "", two, (database or "").lower() == "temp", by or "")
        if reason:
            self.reason = reason
            return apsw.SQLITE_DENY
        return apsw.SQLITE_OK

    def _is_asked_by_fts5(self) -> bool:
        """FTS5 asks once for each connection, so the statement during which it does differs between members."""
        if self.as_in_1_0 and self._is_replicated:
            return False
        return first_word(self._sql) not in ("pragma", "explain")

    def _check(self, action: int, one: str, two: str | None, is_temporary: bool, by: str) -> str:
        if action == apsw.SQLITE_PRAGMA:
            return self._check_pragma(one.lower(), two, is_temporary)
        two = two or ""
        if action == apsw.SQLITE_FUNCTION:
            return self._check_function(two.lower())
        if action == apsw.SQLITE_TRANSACTION:
            return "refused: a transaction begins and ends with calls of the connection"
        if action == apsw.SQLITE_CREATE_VTABLE:
            self._may_have_index = True
        if action in (apsw.SQLITE_ATTACH, apsw.SQLITE_DETACH):
            return "ATTACH and DETACH are refused: a cluster has one database"
        if action == apsw.SQLITE_INSERT and is_temporary:  # every CREATE inserts into the schema of its database
            return "temporary tables, views and triggers are refused: create ordinary ones, or use WITH"
        module = {apsw.SQLITE_READ: one, apsw.SQLITE_CREATE_VTABLE: two}.get(action, "")
        if module.lower() in PRAGMA_TABLES:
            self.reads_pragma_table = True
        if module.lower() == "dbstat" and self._is_replicated:
            return self._only_in_autocommit("dbstat")
        # Dropping and renaming tables changes the statistics, too.
        if action in _WRITES and one.startswith("sqlite_stat") and (by or "sqlite_stat" in self._sql.lower()):
            return f"{one} is changed only by ANALYZE"
        if self.check_script is not None:
            return self.check_script(action, one, two)
        return self.schema_owner and self._check_fixed_schema(action, one)

    def _check_fixed_schema(self, action: int, name: str) -> str:
        is_for_analyze = action == apsw.SQLITE_CREATE_TABLE and name.startswith("sqlite_stat")
        if action in _SCHEMA_CHANGES and not is_for_analyze:
            return (
                f"CREATE, ALTER and DROP are refused: append a script to {self.schema_owner}.schema, and deploy it; "
                "to load a dump or a file, copy only its rows; see docs/tables.md"
            )
        if action in _WRITES and name == "octopii_schema":
            return f"{name} is changed only by a deploy of {self.schema_owner}"
        return ""

    def _check_function(self, name: str) -> str:
        if self._has_functions and name in _PORTABLE_FUNCTIONS:
            return ""
        if name == "regexp":  # these messages are replicated results, so they stay as they were released
            return "REGEXP is refused: one bad pattern could stop every member; use LIKE, or filter in your program"
        if name == "load_extension":
            return "load_extension() is refused: every member would need the same file"
        if name == "fts3_tokenizer":
            return "fts3_tokenizer() is refused: it reads and sets addresses in memory; use a built-in tokenizer"
        if not self._is_replicated:
            return ""
        if name == "bm25" and not self.as_in_1_0:
            self.has_prepared_rank = True
            return ""
        if name in _INEXACT_FUNCTIONS:
            return (
                f"{name}() is refused in a transaction, because its last digit depends on the host: compute the value "
                "in your program, or read it in autocommit mode"
            )
        if name in _VERSION_FUNCTIONS:
            return self._only_in_autocommit(f"{name}()")
        return ""

    def _check_pragma(self, name: str, value: str | None, is_temporary: bool) -> str:
        has_all_pragmas = self._cluster_version >= PRAGMAS_VERSION
        if name in FLAGS and has_all_pragmas:
            # An empty value would turn the flag off. And SQLite's own `query_only` is not that of the client.
            if value is None and name != QUERY_ONLY:
                return ""
            return f"PRAGMA {name} is refused in this form: run PRAGMA {name}=ON or OFF, with a client of 1.5 or later"
        if name == "data_version" and name not in self._sql.lower():
            return ""  # FTS5 asks for it
        if name in ("integrity_check", "quick_check"):
            self.has_checked_integrity = True
        if name in _SCHEMA_PRAGMAS or (name in _READABLE_PRAGMAS and not value):
            return ""
        if name in _REPLICATED_PRAGMAS and not is_temporary:
            return ""
        reads_build = name in _BUILD_PRAGMAS and value is None and has_all_pragmas
        if reads_build or (name in _FILE_PRAGMAS and not value):
            return self._only_in_autocommit(f"PRAGMA {name}") if self._is_replicated else ""
        return f"PRAGMA {name} is refused: it concerns one connection of one member; leave it out"

    def _only_in_autocommit(self, what: str) -> str:
        if self.is_of_class and self._cluster_version >= DB_REMEDIES_VERSION:
            return (
                f"{what} is refused here, because members may differ in it: read it in a @query that no command calls"
            )
        return f"{what} is refused in a transaction, because members may differ in it: read it in autocommit mode"


def checks_parameters(sql: str) -> bool:
    """Whether `Restrictions.begin` may refuse a statement for one set of parameters, and not for another."""
    lower = sql.lower()
    return _may_use_dates(lower) or may_rank(lower)


def _may_use_dates(lower: str) -> bool:
    """Whether the name of a date function may be in a statement. A regular expression takes seconds for a long one."""
    return (
        "time" in lower or "julianday" in lower or "unixepoch" in lower or lower.count("date") > lower.count("update")
    )


def _uses_local_time(sql: str, parameters: Parameters, *, only_modifiers: bool, as_in_sqlite: bool) -> bool:
    is_local = _is_local_for_sqlite if as_in_sqlite else _is_local_modifier
    values = parameters.values() if isinstance(parameters, dict) else parameters
    lower = sql.lower()
    if not any(word in lower for word in _LOCAL_MODIFIERS) and not any(map(is_local, values)):
        return False
    skipped = _DATE_FUNCTIONS if only_modifiers else dict.fromkeys(_DATE_FUNCTIONS, 0)
    return any(map(is_local, _date_arguments(sql, parameters, skipped, as_in_sqlite=as_in_sqlite)))


def _is_local_modifier(value: Value) -> bool:
    return isinstance(value, str) and value.lower() in _LOCAL_MODIFIERS


def _is_local_for_sqlite(value: Value) -> bool:
    """SQLite reads a blob as a text, and stops at the first NUL."""
    if isinstance(value, bytes):
        value = value[:_MODIFIER_CHARACTERS].decode(errors="replace")
    return isinstance(value, str) and value[:_MODIFIER_CHARACTERS].partition("\0")[0].lower() in _LOCAL_MODIFIERS


def _date_arguments(
    sql: str, parameters: Parameters, skipped: dict[str, int], *, as_in_sqlite: bool
) -> Iterator[Value]:
    """Yield the texts and parameters in the arguments of date functions, after the `skipped` first arguments."""
    numbers: dict[str, int] = {}  # of named placeholders, which may get their values by position
    commas = [-1]  # for each open parenthesis, the commas until its values count; negative if they never do
    highest, before = 0, ""
    for match in token_matches(sql):
        placeholder = NAMED_PLACEHOLDER.match(sql, match.start()) if as_in_sqlite else None
        token = (placeholder or match)[0]
        counts = commas[-1] == 0
        if token == "(":
            commas.append(0 if counts else skipped.get(before.strip(_QUOTES).lower(), -1))
        elif token == ")" and len(commas) > 1:
            commas.pop()
        elif token == "," and not counts:
            commas[-1] -= 1
        elif placeholder or token[0] in "?:@$":
            number = int(token[1:] or highest + 1) if token[0] == "?" else numbers.setdefault(token, highest + 1)
            highest = max(highest, number)
            if counts and isinstance(parameters, dict):
                yield parameters.get(token[1:])
            elif counts and isinstance(parameters, list):
                yield from parameters[number - 1 : number]
        elif counts and token[0] in "'\"":
            yield token.strip(_QUOTES)
        before = token
