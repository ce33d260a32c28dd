"""`ClientCommands`: applies what SQL clients have sent through the log.

`Execute` has statements that nobody has tried. `Commit` has those of a tried transaction, with digests of the results
that the client has seen. Every member runs them again, at the same times and with the same random numbers, and commits
only if every result is the same. So a committed transaction had the effect of running alone. A large one sends its
statements ahead with `Upload` (`uploads.py`).

While a transaction holds the turn (`client/turn.py`), other writers get `Busy`, so its results stay the same. Only
the entries of clients of 1.0 ignore the turn.
"""

from collections.abc import Callable
from typing import Any, Final

import apsw
import msgspec

from octopii.base.seeds import SQL_SEED_BITS
from octopii.errors import CommandError
from octopii.sql import uploads
from octopii.sql.database_file import DatabaseFile
from octopii.sql.engine.budget import REPLAY_ADVICE, OverBudget
from octopii.sql.jobs import CheckedJobs
from octopii.sql.messages import (
    FOR_TRANSACTION,
    TURN,
    Applied,
    Busy,
    Command,
    Commit,
    CommitJobs,
    Committed,
    Conflict,
    Counters,
    Execute,
    Expected,
    Failure,
    NeedsTry,
    Result,
    Statement,
    Transaction,
    Upload,
    decode_command,
    decode_command_of_1_0,
    decode_command_of_1_1,
    encode,
)
from octopii.sql.uploads import UploadFile
from octopii.state_machine import Clock, StateMachine, cluster_version_of, environment_of, locks_of
from octopii.version import SQL_GUARDS_VERSION, SQL_JOBS_VERSION, TRANSACTIONS_VERSION

Outcome = Result | Failure | Committed | Conflict | NeedsTry


def parse_command(command: bytes, clock: Clock) -> Command:
    """Decode a command of `messages`. Raises `CommandError` if it is none."""
    # An earlier cluster version has rejected the newer kinds of command, and its entries replay as they ran.
    version = cluster_version_of(clock)
    decode: Callable[[bytes], Command]
    if version >= SQL_JOBS_VERSION:
        decode = decode_command
    elif version >= TRANSACTIONS_VERSION:
        decode = decode_command_of_1_1
    else:
        decode = decode_command_of_1_0
    try:
        return decode(command)
    except msgspec.DecodeError as error:
        raise CommandError(f"not a command of octopii.sql, which programs send by connect(): {error}") from None


class ClientCommands:
    """Runs them on one file. With `upload_refusal`, that is the reply to every `Upload`."""

    def __init__(self, file: DatabaseFile, *, upload_refusal: Failure | None = None) -> None:
        self._file: Final = file
        self._upload_refusal = upload_refusal

    def prepare(self, message: Command, clock: Clock) -> Callable[[Any, StateMachine], bytes]:
        """Prepare the file for a command, and return the method that runs it.

        The state machine calls that method itself. One more frame would leave the user's SQL functions less of the
        stack than they had in an earlier release, and a stored command could then fail in a replay.
        """
        file = self._file
        environment = environment_of(clock)
        if file.upload is not None:
            self._drop_abandoned_upload(clock)
        file.prepare_command(environment)
        if isinstance(message, Execute):
            file.writer.allows_pages = False  # its rows are the result of the command itself
            return self._execute
        file.writer.allows_pages = environment.cluster_version >= TRANSACTIONS_VERSION
        return self._upload if isinstance(message, Upload) else self._commit

    def compact(self, clock: Clock) -> None:
        """Delete an upload without a turn, and what is no part of the state: unread results, and free pages."""
        file = self._file
        if file.upload is not None:
            self._drop_abandoned_upload(clock)
        file.results.expire(clock.monotonic())
        if file.is_open:
            file.shrink(clock.octopii_environment)

    # --- transactions -------------------------------------------------------------------------------------------------

    def _execute(self, message: Execute, owner: StateMachine) -> bytes:
        """Run statements that were not tried. They get their time and their seed here."""
        file = self._file
        clock = owner.clock
        environment = environment_of(clock)
        seed = owner.rng.getrandbits(SQL_SEED_BITS)  # a subclass may have replaced `rng`
        transaction = Transaction(clock.now(), seed, message.statements, [], message.foreign_keys, message.turn)
        has_budget = message.has_budget and file.writer.cluster_version >= SQL_GUARDS_VERSION
        if has_budget:
            # Another version of apsw counts steps differently, so a replay may lose a write that was near its budget,
            # or apply it twice.
            environment.effects.replay_advice = REPLAY_ADVICE
        transaction = under_version(transaction, environment.cluster_version)
        has_turn = holds_turn(clock, transaction.turn)
        if not has_turn and _has_to_wait(transaction, clock):
            return encode(Busy())

        try:
            result = file.trial.execute(transaction, has_budget=has_budget)
        except OverBudget:
            return self._reply(transaction, NeedsTry(), None, clock, releases_turn=has_turn)
        counters = file.writer.counters
        if isinstance(result, Result):
            result = file.commit(transaction.time, environment) or result
        else:
            file.trial.end()
        return self._reply(transaction, result, counters, clock, releases_turn=has_turn)

    def _commit(self, message: Commit, owner: StateMachine) -> bytes:
        """Run a tried transaction again, with the time and the seed of its trial."""
        file = self._file
        clock = owner.clock
        environment = environment_of(clock)
        with_jobs = message if isinstance(message, CommitJobs) else None
        if with_jobs is not None and not message.transaction.statements and not message.transaction.uploaded_bytes:
            return encode(CheckedJobs(with_jobs, None, clock).make(Committed([])))  # needs neither SQLite nor the turn
        transaction = under_version(message.transaction, environment.cluster_version)
        has_turn = holds_turn(clock, transaction.turn)
        if not has_turn and _has_to_wait(transaction, clock):
            return encode(Busy())

        upload = file.find_upload(transaction.turn, transaction.seed, transaction.uploaded_bytes)
        if transaction.uploaded_bytes and upload is None:
            return self._reply(transaction, Conflict(0), None, clock, releases_turn=has_turn)
        jobs = None if with_jobs is None else CheckedJobs(with_jobs, upload, clock)
        tried = file.trial.run(transaction, upload, clock.now())
        if isinstance(tried, Conflict):
            return self._reply(transaction, tried, None, clock, releases_turn=has_turn)

        row_ids = file.trial.row_ids
        committed = Committed(row_ids[:-1] if isinstance(tried.result, Failure) else row_ids)
        failure = file.commit(transaction.time, environment)
        if failure is not None:
            # A deferred constraint has failed the commit. The transaction may go on, and so it keeps the turn.
            return self._reply(transaction, failure, tried.counters, clock, releases_turn=False)
        outcome = committed if jobs is None else jobs.make(committed)
        return self._reply(transaction, outcome, tried.counters, clock, releases_turn=has_turn)

    def _reply(
        self,
        transaction: Transaction,
        outcome: Outcome,
        counters: Counters | None,
        clock: Clock,
        *,
        releases_turn: bool,
    ) -> bytes:
        """Encode the outcome of a transaction. Its entry also releases the turn, which saves the client another one."""
        if transaction.turn is None:  # a client of 1.0 expects the bare outcome
            return encode(outcome)
        if releases_turn and (locks := locks_of(clock)) is not None:
            locks.end_leases([transaction.turn])
            if self._file.upload is not None:
                self._drop_abandoned_upload(clock)
        return encode(Applied(outcome, counters, releases_turn))

    # --- uploads ------------------------------------------------------------------------------------------------------

    def _upload(self, part: Upload, owner: StateMachine) -> bytes:
        if self._upload_refusal is not None:
            return encode(self._upload_refusal)
        file = self._file
        clock = owner.clock
        if not part.offset and file.upload is None:
            if not holds_turn(clock, part.turn):
                return encode(Busy())
            file.upload = UploadFile(file.directory, turn=part.turn, seed=part.seed, foreign_keys=part.foreign_keys)
        upload = file.find_upload(part.turn, part.seed, part.offset)
        if upload is None:
            return encode(Conflict(0) if part.offset or holds_turn(clock, part.turn) else Busy())
        if upload.size + len(part.data) > uploads.MAX_TRANSACTION_BYTES:
            return encode(Failure(apsw.SQLITE_FULL, uploads.too_large()))
        upload.append(part.data)
        file.trial.catch_up(upload)
        return encode(Result())

    def _drop_abandoned_upload(self, clock: Clock) -> None:
        """Delete the upload if its transaction has lost the turn."""
        file = self._file
        assert file.upload is not None
        if not holds_turn(clock, file.upload.turn):
            file.upload = None
            file.trial.end()


def holds_turn(clock: Clock, turn: int | None) -> bool:
    """Whether the attempt with this lease holds the turn. Outside a cluster, nobody does."""
    return turn is not None and (locks := locks_of(clock)) is not None and locks.is_held_by(*TURN, turn)


def _has_to_wait(transaction: Transaction, clock: Clock) -> bool:
    """Whether a writer without the turn has to send its command again, because another transaction holds the turn."""
    # Waiting cannot help a large transaction, whose upload was deleted when it lost the turn. It gets a conflict.
    if transaction.turn is None or transaction.uploaded_bytes:
        return False
    locks = locks_of(clock)
    return locks is not None and locks.holder(*TURN) == FOR_TRANSACTION


def under_version(transaction: Transaction, cluster_version: int) -> Transaction:
    """Return a transaction as the members run it.

    That of a client of 1.0, and any in cluster version 1, lacks the fields that release 1.0 ignores, such as the turn.
    """
    if transaction.turn is not None and cluster_version >= TRANSACTIONS_VERSION:
        return transaction
    statements = [Statement(each.sql, each.parameters, each.accepts_pages) for each in transaction.statements]
    expected = [Expected(each.digest, each.last_row_id) for each in transaction.expected]
    return Transaction(transaction.time, transaction.seed, statements, expected, transaction.foreign_keys)
