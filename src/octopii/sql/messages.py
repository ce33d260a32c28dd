"""Commands, queries and results of the replicated SQLite database, as MessagePack.

    Execute      command   runs statements as one transaction, without having tried them
    Commit       command   runs the statements of a transaction again, and commits it if all results are the same
    Try          query     runs the next statement of a transaction, after those before it, and rolls all of them back
    Continue     query     does the same without repeating those before it, if they are still there
    Read         query     runs one statement that only reads
    Fetch        query     reads a page of a result that the node keeps
    Discard      query     lets the node delete such results

A reply is a result (`Result`, `PagedResult`, `Page`, `Failure`, `Tried`, `Committed`), or says why there is none
(`Conflict`, `NeedsWrite`, `NeedsTry`).
"""

from typing import Annotated, Any, TypeAlias

import msgspec
from msgspec import Meta, Struct

MAX_STATEMENT_CHARACTERS = 1 << 20
"""Maximum length of an SQL statement."""

MAX_TRANSACTION_STATEMENTS = 10_000
"""Maximum number of statements in a transaction. `executemany` counts as one."""

Value: TypeAlias = Any
"""None, int, float, str or bytes. (msgspec has no type for a choice between str and bytes.)"""

Parameters: TypeAlias = list[Value] | dict[str, Value]
"""Values for the placeholders of a statement, by position or by name."""

Time: TypeAlias = Annotated[float, Meta(ge=0, lt=253_402_300_800)]
"""UTC seconds, before the end of SQLite's calendar."""

Row: TypeAlias = tuple[Value, ...]


class Statement(Struct, array_like=True, frozen=True):
    """An SQL statement. It runs once for each set of parameters; with more than one, its rows are dropped.

    `accepts_pages` says that the client understands a `PagedResult`. Nodes of 1.0 ignore it.
    """

    sql: Annotated[str, Meta(max_length=MAX_STATEMENT_CHARACTERS)]
    parameters: list[Parameters] = msgspec.field(default_factory=lambda: [[]])
    accepts_pages: bool = False


Statements: TypeAlias = Annotated[list[Statement], Meta(max_length=MAX_TRANSACTION_STATEMENTS)]


class Expected(Struct, array_like=True, frozen=True):
    """What a statement has returned before: the digest of its result, and the row id if the program has read it."""

    digest: bytes
    last_row_id: int | None = None


class Transaction(Struct, array_like=True, frozen=True):
    """Statements that have been tried, with what is needed to repeat them.

    `time` is the replicated time of the first trial, in UTC seconds, and `seed` that of the random numbers. `expected`
    has the results of the first statements, or of all.
    """

    time: Time
    seed: int
    statements: Statements
    expected: list[Expected]
    foreign_keys: bool = False


class Execute(Struct, array_like=True, frozen=True, tag=1):
    """Run statements as one transaction. The reply is the result of the last one."""

    statements: Statements
    foreign_keys: bool = False


class Commit(Struct, array_like=True, frozen=True, tag=2):
    """Commit a transaction, if every result is as expected."""

    transaction: Transaction


class Try(Struct, array_like=True, frozen=True, tag=3):
    """Run the last statement of a transaction, after the others. The first one gets the present time."""

    transaction: Transaction


class Continue(Struct, array_like=True, frozen=True, tag=5):
    """Run the next statement of the transaction with this seed, of which `position` statements have been tried."""

    time: Time
    seed: int
    position: int
    statement: Statement


class Read(Struct, array_like=True, frozen=True, tag=4):
    """Run a statement that only reads."""

    statement: Statement


class Fetch(Struct, array_like=True, frozen=True, tag=20):
    """Read the rows of a `PagedResult` from byte `position` on."""

    name: str
    position: Annotated[int, Meta(ge=0)]


class Discard(Struct, array_like=True, frozen=True, tag=21):
    """Delete the rows of these `PagedResult`s. The reply is an empty `Result`."""

    names: list[str]


class Result(Struct, array_like=True, frozen=True, tag=1):
    """The result of a statement.

    `columns` has the name and declared type of each column, or is None if the statement returns no rows. `row_count` is
    the number of changed rows, or -1 if it changes none by its kind. `last_row_id` is that of the last row that the
    transaction has inserted, or 0.
    """

    columns: list[tuple[str, str | None]] | None = None
    rows: list[Row] = []
    row_count: int = -1
    last_row_id: int = 0


class PagedResult(Result, array_like=True, frozen=True, tag=20):
    """A result without its rows, which are too many for one reply. The node keeps their `size` bytes under `name`.

    `digest` is that of these bytes. `name` is empty if the statement was only repeated.
    """

    name: str = ""
    size: int = 0
    digest: bytes = b""


class Page(Struct, array_like=True, frozen=True, tag=21):
    """The result of a `Fetch`: some bytes. A row may continue in the next page."""

    data: bytes


class Failure(Struct, array_like=True, frozen=True, tag=2):
    """The error of a statement: SQLite's extended result code, and its message.

    `ends_transaction` says that the whole transaction was rolled back. Otherwise only the statement was.
    """

    code: int
    message: str
    ends_transaction: bool = False


class Tried(Struct, array_like=True, frozen=True, tag=5):
    """The result of a `Try`, its digest, and the time of the transaction.

    `only_reads` says that no statement of the transaction can have changed anything.
    """

    result: Result | Failure
    digest: bytes
    time: float
    only_reads: bool


class Committed(Struct, array_like=True, frozen=True, tag=7):
    """The result of a `Commit`: the `last_row_id` of each statement, which may differ from that of its trial."""

    last_row_ids: list[int]


class Conflict(Struct, array_like=True, frozen=True, tag=3):
    """Another transaction has changed what this one has read: the statement at `position` has another result now."""

    position: int


class NeedsWrite(Struct, array_like=True, frozen=True, tag=4):
    """The statement of a `Read` is not one that only reads: nothing was done."""


class NeedsTry(Struct, array_like=True, frozen=True, tag=6):
    """The node has dropped the transaction of a `Continue`, or never had it: send all of its statements."""


Command: TypeAlias = Execute | Commit
Query: TypeAlias = Try | Continue | Read | Fetch | Discard
Reply: TypeAlias = Result | PagedResult | Page | Failure | Tried | Committed | Conflict | NeedsWrite | NeedsTry

encode = msgspec.msgpack.Encoder().encode
decode_command = msgspec.msgpack.Decoder[Command](Command).decode
decode_query = msgspec.msgpack.Decoder[Query](Query).decode
decode_reply = msgspec.msgpack.Decoder[Reply](Reply).decode
