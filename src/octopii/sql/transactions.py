"""The transactions of one connection.

The rules are written once, as coroutines of `TransactionRunner`. On a blocking client these never suspend.
"""

import re
import secrets
import sqlite3
from collections.abc import Callable
from typing import Any, Final

import apsw
import msgspec

from octopii.client.api.calls import Calls, query_kind, result_bytes
from octopii.errors import ApplyFailed, CommandError, OctopiiError, OutcomeUnknown, QueryNotSupported
from octopii.sql.messages import (
    MAX_STATEMENT_CHARACTERS,
    MAX_TRANSACTION_STATEMENTS,
    Command,
    Commit,
    Committed,
    Conflict,
    Continue,
    Execute,
    Expected,
    Failure,
    NeedsTry,
    NeedsWrite,
    Parameters,
    Query,
    Read,
    Reply,
    Result,
    Statement,
    Transaction,
    Tried,
    Try,
    decode_reply,
    encode,
)
from octopii.sql.results import LargeResults, query_alone
from octopii.sql.tokens import first_word, tokens
from octopii.typed import ConsistencyName

# Statements that the connection runs itself, as tokens in lower case with one space between them.
_CONTROL_WORDS: Final = frozenset({"begin", "commit", "end", "rollback", "pragma"})
_CONTROL: Final = re.compile(r"(begin( deferred| immediate| exclusive)?|commit|end|rollback)( transaction)?")
_FOREIGN_KEYS: Final = re.compile(r"pragma foreign_keys(?: [=(] '?(?:(on|1|true|yes)|(off|0|false|no))'?(?: \))?)?")

_READS: Final = frozenset({"select", "values", "with", "explain", "pragma"})

RowFactory = Callable[[Any, Any], Any]


class SerializationFailure(sqlite3.OperationalError):
    """Another transaction has changed what this one has read, and nothing was committed. Repeat the transaction."""


_ERRORS: Final[dict[int, type[sqlite3.Error]]] = {
    apsw.SQLITE_CONSTRAINT: sqlite3.IntegrityError,
    apsw.SQLITE_MISMATCH: sqlite3.IntegrityError,
    apsw.SQLITE_TOOBIG: sqlite3.DataError,
    apsw.SQLITE_MISUSE: sqlite3.ProgrammingError,
    apsw.SQLITE_RANGE: sqlite3.ProgrammingError,
    apsw.SQLITE_AUTH: sqlite3.NotSupportedError,
}
"""The exception for SQLite's result codes, as in the module `sqlite3`; `OperationalError` for all others."""


def _exception(failure: Failure) -> sqlite3.Error:
    error = _ERRORS.get(failure.code & 0xFF, sqlite3.OperationalError)(failure.message)
    names = apsw.mapping_extended_result_codes if failure.code > 0xFF else apsw.mapping_result_codes
    error.sqlite_errorcode = failure.code
    error.sqlite_errorname = str(names.get(failure.code))
    return error


class OpenTransaction:
    """The statements of a transaction, and what they returned."""

    def __init__(self) -> None:
        self.time = 0.0
        self.seed = secrets.randbits(63)
        self.statements: list[Statement] = []
        self.expected: list[Expected] = []
        self.only_reads = True
        self.committed_row_ids: list[int] = []

    def message(self, foreign_keys: bool, *untried: Statement) -> Transaction:
        """Return what a member needs to run the transaction."""
        return Transaction(self.time, self.seed, [*self.statements, *untried], self.expected, foreign_keys)


class TransactionRunner:
    """Runs the statements of one connection."""

    def __init__(
        self,
        calls: Calls,
        *,
        autocommit: bool,
        foreign_keys: bool,
        consistency: ConsistencyName,
        timeout: float | None,
        closes: bool,
    ) -> None:
        self.autocommit: bool = autocommit
        """Whether each statement outside of BEGIN and COMMIT is a transaction of its own."""
        self._calls = calls
        self._foreign_keys = foreign_keys
        query_kind(consistency)  # raises for an unknown name
        self._consistency = consistency
        self._timeout = timeout
        self._closes_client = closes
        self._large_results = LargeResults(calls, timeout)
        self._transaction: OpenTransaction | None = None
        self._is_closed = False
        self.row_factory: RowFactory | None = None
        """Converts the rows of new cursors: `sqlite3.Row`, or a function of the cursor and a tuple."""

    @property
    def in_transaction(self) -> bool:
        """Whether a transaction has begun."""
        return self._transaction is not None

    def _check_open(self) -> None:
        if self._is_closed:
            raise sqlite3.ProgrammingError("Cannot operate on a closed database.")

    async def _run(self, sql: str, parameters: list[Parameters]) -> "tuple[Result, OpenTransaction | None]":
        """Run a statement. Returns its result, and the transaction that it belongs to."""
        self._check_open()
        if len(sql) > MAX_STATEMENT_CHARACTERS:
            raise sqlite3.DataError(
                f"the statement has more than {MAX_STATEMENT_CHARACTERS:,} characters (MAX_STATEMENT_CHARACTERS): "
                "split it, or pass its values as parameters"
            )
        first = first_word(sql)
        if first in _CONTROL_WORDS:
            text = " ".join(tokens(sql)).lower().strip("; ")
            if _CONTROL.fullmatch(text):
                await self._control(first)
                return Result(), None
            if match := _FOREIGN_KEYS.fullmatch(text):
                return self._pragma_foreign_keys(bool(match[1]) if match[1] or match[2] else None), None
        statement = Statement(sql, parameters, accepts_pages=True)
        if self._transaction is None:
            if self.autocommit and first == "savepoint":
                raise sqlite3.NotSupportedError("SAVEPOINT is refused outside of a transaction: run BEGIN first")
            if self.autocommit:
                return await self._run_alone(statement, may_only_read=first in _READS), None
            self._transaction = OpenTransaction()
        return await self._try(statement, self._transaction), self._transaction

    async def _control(self, word: str) -> None:
        if word == "begin":
            if self._transaction is not None:
                raise sqlite3.OperationalError("cannot start a transaction within a transaction")
            self._transaction = OpenTransaction()
        elif self._transaction is None and self.autocommit:
            raise sqlite3.OperationalError(f"cannot {word} - no transaction is active")
        else:
            await (self._roll_back() if word == "rollback" else self._commit())

    def _pragma_foreign_keys(self, value: bool | None) -> Result:
        """Read or change the setting, which is sent with each transaction."""
        if value is None:
            return Result([("foreign_keys", None)], [(int(self._foreign_keys),)])
        if value != self._foreign_keys and self._transaction is not None and self._transaction.statements:
            raise sqlite3.OperationalError("cannot change foreign_keys within a transaction: commit it first")
        self._foreign_keys = value
        return Result()

    async def _run_alone(self, statement: Statement, *, may_only_read: bool) -> Result:
        if may_only_read:
            reply = await self._query(Read(statement))
            if not isinstance(reply, NeedsWrite):
                return _result(reply)
        return _result(await self._propose(Execute([statement], self._foreign_keys)))

    async def _try(self, statement: Statement, transaction: OpenTransaction) -> Result:
        if len(transaction.statements) >= MAX_TRANSACTION_STATEMENTS:
            raise sqlite3.OperationalError(
                f"the transaction has {MAX_TRANSACTION_STATEMENTS:,} statements (MAX_TRANSACTION_STATEMENTS): commit, "
                "or use executemany, which counts as one"
            )
        position = len(transaction.statements)
        reply: Reply = NeedsTry()
        if position:
            reply = await self._query(Continue(transaction.time, transaction.seed, position, statement))
        if isinstance(reply, NeedsTry):
            reply = await self._query(Try(transaction.message(self._foreign_keys, statement)))
        if isinstance(reply, Conflict):
            self._transaction = None
            raise _conflict(transaction, reply)
        if not isinstance(reply, Tried):
            raise _wrong_state_machine("it returned no result of SQLite")
        transaction.statements.append(statement)
        transaction.expected.append(Expected(reply.digest))
        transaction.time = reply.time
        transaction.only_reads = reply.only_reads
        if isinstance(reply.result, Failure) and reply.result.ends_transaction:
            self._transaction = None
        return _result(reply.result)

    async def _commit(self) -> None:
        self._check_open()
        transaction, self._transaction = self._transaction, None
        if transaction is None or transaction.only_reads:
            return
        reply = await self._propose(Commit(transaction.message(self._foreign_keys)))
        if isinstance(reply, Conflict):
            raise _conflict(transaction, reply)
        if isinstance(reply, Failure):
            raise _exception(reply)
        if not isinstance(reply, Committed):
            raise _wrong_state_machine("it returned no result of a commit")
        transaction.committed_row_ids = reply.last_row_ids

    async def _roll_back(self) -> None:
        self._check_open()
        self._transaction = None

    async def _query(self, query: Query) -> Reply:
        try:
            reply: Reply = decode_reply(await query_alone(self._calls, self._consistency, query, self._timeout))
        except (CommandError, QueryNotSupported, msgspec.DecodeError) as error:
            raise _wrong_state_machine(error) from None
        except OctopiiError as error:
            raise sqlite3.OperationalError(str(error)) from error
        return reply

    async def _propose(self, command: Command) -> Reply:
        try:
            result = await self._calls._begin_one(None, encode(command), self._timeout)
            reply: Reply = decode_reply(result_bytes(result))
        except (CommandError, msgspec.DecodeError) as error:
            raise _wrong_state_machine(error) from None
        except OutcomeUnknown as error:
            text = (
                f"the outcome is unknown, so check whether the transaction was committed before you repeat it: {error}"
            )
            raise sqlite3.OperationalError(text) from error
        except ApplyFailed as error:
            raise sqlite3.InternalError(str(error)) from error
        except OctopiiError as error:
            raise sqlite3.OperationalError(f"nothing was committed: {error}") from error
        return reply


def _result(reply: Reply) -> Result:
    """Return the result of a statement, or raise its error."""
    if isinstance(reply, Failure):
        raise _exception(reply)
    if not isinstance(reply, Result):
        raise _wrong_state_machine("it returned no result of SQLite")
    return reply


def _conflict(transaction: OpenTransaction, conflict: Conflict) -> SerializationFailure:
    sql = transaction.statements[conflict.position].sql
    return SerializationFailure(
        f"serialization failure: another transaction has changed the result of {sql!r:.100}; repeat this transaction"
    )


def _wrong_state_machine(error: object) -> sqlite3.InterfaceError:
    return sqlite3.InterfaceError(
        "the cluster does not run SqliteStateMachine of the same version; start its nodes with octopii serve "
        f"--state-machine octopii.sql:SqliteStateMachine ({error})"
    )
