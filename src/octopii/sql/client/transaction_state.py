"""Which transaction a connection has, and what a commit may report after an error has ended one.

The rule: once writes are dropped, the next commit raises and rolls back, unless a rollback came first. A commit that
has raised keeps raising until the next statement. No statement is refused, so a program needs no rollback to go on.

    phase       a statement leads to    a commit
    INTACT      INTACT                  is sent
    LOST        LOST                    raises, and drops the statements since the loss
    UNSENT      RESTARTED               is sent again if it comes from the same caller, and otherwise raises
    FAILED      RESTARTED               raises an error that is not retryable
    RESTARTED   RESTARTED               is sent, and warns unless the transaction looks like a retry

A statement whose error drops earlier writes leads to LOST. A commit that raises leads to UNSENT or FAILED. A commit
that returns and a rollback lead to INTACT.

The phase belongs to the connection. If threads or tasks share it, one of them can end a phase while another still takes
its writes for safe. So each caller also has a `Fate`, which only its own commit or rollback ends.
"""

import asyncio
import sqlite3
from enum import Enum, auto
from typing import Final

from octopii.compat.deprecation import warn_program
from octopii.errors import NotApplied, OctopiiError
from octopii.sql.client.callers import Callers, Fate
from octopii.sql.client.open_transaction import OpenTransaction
from octopii.sql.exceptions import SerializationFailure

# Programs repeat a commit for as long as its error says "locked", so none of these texts may contain that word.
_DROPPED: Final = (
    "serialization failure: an earlier error or another caller's rollback has dropped writes of this transaction, so "
    "nothing was committed; call rollback(), and repeat the transaction"
)
_ENDED: Final = (
    "an earlier error has ended this transaction, so commit() cannot save its writes; call rollback(), and run its "
    "statements again when the cause is removed"
)
_UNKNOWN: Final = (
    "the outcome is unknown: an error has ended this transaction, but some or all of its writes may be committed; call "
    "rollback(), and check the data before you repeat it. Threads or tasks each need their own connection"
)
_UNCERTAIN_RETRY: Final = (
    "commit() has succeeded, but it may not cover the writes of its caller: a failed commit or the rollback of another "
    "thread or task has ended an earlier transaction of this connection. Call rollback() after an error, and give each "
    "thread or task its own connection, also with aiosqlite"
)


class Phase(Enum):
    """What has happened since the last successful commit or rollback."""

    INTACT = auto()
    """No writes were dropped."""
    LOST = auto()
    """A statement has failed and dropped earlier writes. The program may take them for a part of its next commit."""
    UNSENT = auto()
    """A commit has raised, and was certainly not applied. Its transaction is kept."""
    FAILED = auto()
    """A commit has raised, and cannot be sent again."""
    RESTARTED = auto()
    """A statement has followed such a commit."""


_REFUSING: Final = frozenset({Phase.LOST, Phase.UNSENT, Phase.FAILED})
"""The phases in which no new commit is sent."""


class TransactionState:
    """The only owner of a connection's transaction. It decides and records, and sends nothing."""

    def __init__(self, callers: Callers) -> None:
        self.callers: Final = callers
        self.transaction: OpenTransaction | None = None
        self.phase: Phase = Phase.INTACT
        self.changes: int = 0
        """The number of writes and commits so far."""
        self._unsent: tuple[OpenTransaction, object] | None = None  # in UNSENT, with the caller of its commit
        self._cause = ""  # only the text: a traceback would keep the connection alive, and with it the turn
        self._is_unknown = False  # whether the last transaction that failed may be committed, at least in part
        self._writes_to_repeat = 0  # a transaction with fewer writes is no retry of the last one that failed
        self._permanent_losses = 0  # since the last successful commit, by errors that a retry would meet again

    # --- statements ---------------------------------------------------------------------------------------------------

    def begin(self, transaction: OpenTransaction) -> OpenTransaction:
        """Make this the open transaction."""
        self.transaction = transaction
        return transaction

    def end(self, *, is_dropped: bool = False) -> None:
        """End the open transaction, and leave the phase as it is."""
        transaction, self.transaction = self.transaction, None
        if transaction is not None:
            transaction.on_end(is_dropped=is_dropped)

    def on_statement(self) -> None:
        """A statement is about to run, and it is neither a commit nor a rollback."""
        self.callers.on_statement()
        if self.phase in (Phase.UNSENT, Phase.FAILED):
            self._enter(Phase.RESTARTED)

    def on_write(self, transaction: OpenTransaction) -> None:
        """A statement or a job has become a part of this transaction."""
        if transaction.is_statement:
            return  # its own error tells the caller all that there is to know
        transaction.writes += 1
        transaction.writers.add(self.callers.current)
        self.changes += 1

    def on_write_alone(self) -> None:
        """A statement or a job is committed by itself. After a loss, the program may take it for a part of that."""
        if self.phase is Phase.LOST:
            self._is_unknown = True

    def on_lost(self, error: BaseException, *, counts_reads: bool = False) -> None:
        """The error of a statement has ended the transaction, although a file would have kept it."""
        transaction = self.transaction
        if transaction is not None and (transaction.writes or counts_reads):
            self._is_unknown = self._is_unknown and self.phase is Phase.LOST
            self._permanent_losses += not _is_retryable(error)
            self._cause = repr(error)
            self._enter(Phase.LOST)
        self._drop(Fate.DROPPED)

    def on_rollback(self) -> None:
        """The program rolls back. The transaction stays open if it has only the writes of other callers."""
        callers = self.callers
        writers = callers.writers(self.transaction)
        is_of_others = writers and callers.current not in writers and callers.tells_apart(self.transaction)
        if is_of_others and Fate.DROPPED in callers.fate and self.phase is not Phase.LOST:
            # The caller means its own transaction, which has ended. If it dropped the writes of the others, each of
            # them would get an error and roll back in turn, without end.
            callers.settle()
        else:
            self.on_rollback_by_sqlite()

    def on_rollback_by_sqlite(self) -> None:
        """The transaction ends as it would on a file, and the current caller knows that."""
        is_certain = self.callers.tells_apart(self.transaction) or Fate.DROPPED in self.callers.fate
        self._drop(Fate.DROPPED if is_certain else Fate.SUSPECTED)
        self.acknowledge()

    def acknowledge(self) -> None:
        """The current caller shows that it expects nothing more of its earlier writes."""
        self.callers.settle()
        self._enter(Phase.INTACT)

    def leave_to_parent(self) -> None:
        """In a forked process, forget the errors of the parent. Only the parent may send its commit again."""
        self.callers.forget()
        self._enter(Phase.INTACT)

    # --- commits ------------------------------------------------------------------------------------------------------

    @property
    def has_loss(self) -> bool:
        """Whether the current caller may take a transaction for open that an error has ended."""
        return self.phase in _REFUSING or Fate.DROPPED in self.callers.fate

    @property
    def has_unreported_loss(self) -> bool:
        """Whether, moreover, no commit has told the current caller."""
        fate = self.callers.fate
        return self.phase is Phase.LOST or (Fate.DROPPED in fate and Fate.REPORTED not in fate)

    def describe_loss(self) -> sqlite3.Error:
        """Return the error of a connection that refuses statements in the phase LOST."""
        return sqlite3.OperationalError(
            f"an error has ended the last transaction, so call rollback() first: {self._cause}"
        )

    def start_commit(self) -> bool:
        """Return whether the commit goes ahead, or has nothing to do. Raises if it would cover up dropped writes."""
        callers = self.callers
        if self._unsent is not None and self._unsent[1] is callers.current:
            self.transaction = self._unsent[0]
            callers.settle()
            self._enter(Phase.RESTARTED)
        elif self.phase in _REFUSING and self._is_bystander():
            callers.settle()
            return False
        elif self.phase in _REFUSING:
            raise self._refuse_for_connection()
        elif self._looks_like_retry() and not callers.tells_apart(self.transaction):
            callers.assume_retry()
        elif Fate.DROPPED in callers.fate:
            raise self._refuse_for_caller()
        return True

    def on_committed(self, *, may_hide_callers: bool) -> None:
        """The commit has succeeded. The current caller `may_hide_callers` if it may run the calls of many tasks."""
        callers = self.callers
        may_hide_callers = may_hide_callers or (callers.is_shared and not callers.is_known)
        is_doubtful = self.phase is Phase.RESTARTED and (may_hide_callers or not self._looks_like_retry())
        warns = is_doubtful or Fate.SUSPECTED in callers.fate
        callers.on_stored(self.transaction)
        self.changes += 1
        self._permanent_losses = 0
        self.end()
        self.acknowledge()
        if warns:
            warn_program(_UNCERTAIN_RETRY, RuntimeWarning)

    def on_commit_failed(self, error: BaseException) -> BaseException | None:
        """The commit has raised, and that ends its transaction. Returns what the caller has to get, if anything."""
        callers, transaction = self.callers, self.transaction
        if transaction is None:  # a signal handler has ended it
            return error
        others = callers.writers(transaction) - {callers.current}
        is_bystander = bool(others) and self._is_bystander()
        is_partial = Fate.STORED in callers.fate

        self.changes += 1
        self._cause = repr(error)
        self._is_unknown = _may_be_committed(error)
        self._drop(Fate.DROPPED | Fate.STORED if self._is_unknown else Fate.DROPPED)
        self._enter(Phase.FAILED)
        self._on_reported()
        if isinstance(error, sqlite3.IntegrityError):
            self._writes_to_repeat += 1  # a file keeps the transaction, so programs add the missing row and commit

        if not isinstance(error, sqlite3.Error):
            return error
        if is_bystander:
            callers.settle()
            return None
        if is_partial:
            return self._error(sqlite3.OperationalError(_UNKNOWN))
        # The members validate a commit without the turn, but they delete an upload when its turn ends.
        is_whole = not (transaction.uploaded_bytes or transaction.failure)
        if is_whole and not others and _is_retryable(error) and not isinstance(error, SerializationFailure):
            self.phase = Phase.UNSENT
            self._unsent = transaction, callers.current
        return error

    def _refuse_for_connection(self) -> sqlite3.Error:
        """Return the error of a commit in a phase that refuses it."""
        is_news = self.has_unreported_loss
        self._drop(Fate.DROPPED)
        self._enter(Phase.FAILED)
        return self._refuse(is_news=is_news, is_unknown=self._is_unknown)

    def _refuse_for_caller(self) -> sqlite3.Error:
        """Return the error of a caller whose writes were dropped, while other callers have gone on."""
        callers = self.callers
        writers = callers.writers(self.transaction)
        if not writers - {callers.current}:
            self._drop(Fate.DROPPED)
        elif callers.current in writers or not callers.tells_apart(self.transaction):
            callers.mark([callers.current], Fate.STORED)  # the others will commit the rest of its writes
        return self._refuse(is_news=Fate.REPORTED not in callers.fate, is_unknown=False)

    def _refuse(self, *, is_news: bool, is_unknown: bool) -> sqlite3.Error:
        """Only the first error is retryable, or a loop that repeats nothing but its commit would never end."""
        self._on_reported()
        if is_unknown or Fate.STORED in self.callers.fate:
            return self._error(sqlite3.OperationalError(_UNKNOWN))
        # The first permanent error may be that of an earlier request. After the second, the retries themselves fail.
        if is_news and self._permanent_losses < 2:
            return self._error(SerializationFailure(_DROPPED))
        return self._error(sqlite3.OperationalError(_ENDED))

    def _on_reported(self) -> None:
        # A caller that only commits the writes of others runs no statement that could end this mark.
        if self.callers.fate:
            self.callers.mark([self.callers.current], Fate.DROPPED | Fate.REPORTED)

    def _error(self, error: sqlite3.Error) -> sqlite3.Error:
        if self._cause:
            error.add_note(f"The last error that has ended a transaction of this connection: {self._cause}")
        return error

    def _is_bystander(self) -> bool:
        """Whether another task has committed all writes of this one, so that the loss concerns only other tasks."""
        callers = self.callers
        is_task = isinstance(callers.current, asyncio.Task)  # a thread of a pool may commit for another one
        return is_task and callers.fate is Fate.STORED and callers.current not in callers.writers(self.transaction)

    def _looks_like_retry(self) -> bool:
        return self.transaction is not None and 0 < self._writes_to_repeat <= self.transaction.writes

    def _drop(self, fate: Fate) -> None:
        if self.transaction is not None and self.transaction.writes:
            self.callers.mark(self.transaction.writers, fate)
            self._writes_to_repeat = self.transaction.writes
        self.end()

    def _enter(self, phase: Phase) -> None:
        self.phase = phase
        self._unsent = None


def _is_retryable(error: BaseException) -> bool:
    return bool(getattr(error, "retryable", False))


def _may_be_committed(error: BaseException) -> bool:
    """Whether the error of a commit leaves its outcome unknown, as a timeout or a cancellation does."""
    if not isinstance(error, sqlite3.Error):
        return True
    return isinstance(error.__cause__, OctopiiError) and not isinstance(error.__cause__, NotApplied)
