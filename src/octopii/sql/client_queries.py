"""`ClientQueries`: answers what SQL clients ask one member, without the log.

A `Read` sees what is committed. A client sends each statement of a transaction as a `Try`, together with those before
it, or as a `Continue` if this member still has the transaction open. Such statements run here, and are not committed.
"""

import time
from functools import partial
from typing import Final

import msgspec

from octopii.errors import CommandError
from octopii.machine_api.background import BackgroundQuery, LockWait
from octopii.sql.client_commands import holds_turn, under_version
from octopii.sql.database_file import DatabaseFile
from octopii.sql.messages import (
    MAX_INLINE_STATEMENTS,
    TURN,
    Busy,
    Conflict,
    Continue,
    Discard,
    Fetch,
    IsSlow,
    NeedsTry,
    Query,
    Read,
    Statement,
    Tried,
    Try,
    decode_query,
    encode,
)
from octopii.sql.tokens import main_verb
from octopii.state_machine import Clock, logged_time, sql_seed
from octopii.version import TRANSACTIONS_VERSION

LONG_TRIAL_STATEMENTS = 32
"""Statements from which a trial is worth keeping: optimistic writers then wait if it holds the turn."""

_WRITES: Final = frozenset({"insert", "replace", "update", "delete", "create", "alter", "drop", "reindex", "analyze"})
_INVALID: Final = (ValueError, msgspec.DecodeError, RecursionError)


def parse_query(query: bytes) -> Query:
    """Decode a query of `messages`. Raises `CommandError` if it is none."""
    try:
        return decode_query(query)
    except msgspec.DecodeError as error:
        raise CommandError(f"not a query of octopii.sql, which programs send by connect(): {error}") from None


def tries_write(query: bytes) -> bool:
    """Whether a query is the trial of a write."""
    try:
        message = decode_query(query)
    except _INVALID:
        return False
    statements: list[Statement] = []
    if isinstance(message, Try):
        statements = message.transaction.statements
    elif isinstance(message, Continue):
        statements = [message.statement, *message.more]
    return any(main_verb(statement.text) in _WRITES for statement in statements)


class ClientQueries:
    """Runs them on one file."""

    def __init__(self, file: DatabaseFile) -> None:
        self._file: Final = file

    def run(self, message: Query, clock: Clock) -> bytes | BackgroundQuery:
        """Return the reply, or the rest of a query that has to wait or is slow."""
        file = self._file
        environment = clock.octopii_environment
        if isinstance(message, (Fetch, Discard)):
            return encode(file.results.handle(message))
        if file.writer.cluster_version != environment.cluster_version:  # the usual case saves the call
            file.follow_cluster_version(environment.cluster_version)
        logged = logged_time(clock)
        # Replicated time stands still between log entries.
        now = max(logged, time.time() + environment.skipped_seconds())
        if isinstance(message, Read):
            result = file.reader.read(message.statement, clock, time=now, seed=sql_seed(clock))
            return encode(IsSlow()) if message.only_if_quick and isinstance(result, BackgroundQuery) else result

        turn = message.transaction.turn if type(message) is Try and message.may_wait else None
        if turn and not holds_turn(clock, turn):
            return LockWait(*TURN, turn, encode(Busy()))
        if environment.query_run is not None:
            environment.query_run.has_run_statement = True
        file.writer.allows_pages = environment.cluster_version >= TRANSACTIONS_VERSION
        if isinstance(message, Try):
            transaction = message.transaction
            if not transaction.expected:  # its first statement fixes the time of the transaction
                transaction = msgspec.structs.replace(transaction, time=logged)
            message = Try(under_version(transaction, environment.cluster_version))
            if (reply := self._keep_other_trial(message, clock, now)) is not None:
                return reply
            file.shrink_log(environment)
        on_writer = partial(self._run_trial, now)
        return file.reader.run_trial(message, clock, time=now, on_writer=on_writer, end_trial=file.trial.end)

    def run_quickly(self, query: bytes, clock: Clock) -> bytes | None:
        """Return the reply to a statement that is known to be quick; None for any other query."""
        file = self._file
        if not file.is_open:
            return None
        try:
            message = decode_query(query)
        except _INVALID:
            return None
        now = max(clock.now(), time.time() + clock.octopii_environment.skipped_seconds())
        if type(message) is Read:
            return file.reader.read_quickly(message.statement, time=now, seed=0)  # it draws no random numbers
        if type(message) is Continue and file.upload is None:
            return file.reader.continue_quickly(message, file.trial, partial(self._run_trial, now, message))
        return None

    def _keep_other_trial(self, query: Try, clock: Clock, now: float) -> bytes | BackgroundQuery | None:
        """Return the reply to a `Try`, or None if it may have the connection that writes.

        Taking that connection ends the trial that is open on it, whose client then has to send all statements again.
        """
        file = self._file
        transaction = query.transaction
        if transaction.turn:
            if holds_turn(clock, transaction.turn):
                return None
            return encode(Conflict(0) if transaction.uploaded_bytes else Busy())
        other = file.trial.transaction
        if other is None or other.seed == transaction.seed:
            return None
        is_long = file.trial.position >= LONG_TRIAL_STATEMENTS or file.upload is not None
        if not is_long and file.writer.only_reads:  # that trial is cheap to repeat
            return None
        if (reply := file.reader.try_beside_writer(query, clock, time=now)) is not None:
            return reply
        # An optimistic writer has the turn 0. It could not commit while the long transaction holds the turn anyway.
        return encode(Busy()) if is_long and transaction.turn == 0 and holds_turn(clock, other.turn) else None

    def _run_trial(self, now: float, query: Try | Continue) -> Tried | Conflict | NeedsTry:
        trial = self._file.trial
        if isinstance(query, Try):
            transaction = query.transaction
            upload = self._file.find_upload(transaction.turn, transaction.seed, transaction.uploaded_bytes)
            if transaction.uploaded_bytes and upload is None:
                return Conflict(0)
            return trial.run(transaction, upload, now)
        if trial.transaction is None or (trial.transaction.seed, trial.position) != (query.seed, query.position):
            return NeedsTry()
        if trial.unconfirmed >= MAX_INLINE_STATEMENTS:
            return NeedsTry()
        return trial.run_more([query.statement, *query.more], now) or NeedsTry()
