"""Runs the statements of a transaction, and compares their results with those that its client has seen."""

from collections.abc import Callable

import xxhash

from octopii.sql.database import Database, TooManySteps
from octopii.sql.messages import Conflict, Expected, Failure, PagedResult, Result, Transaction, encode


def replay(
    database: Database, transaction: Transaction, *, on_frozen: Callable[[], bool] | None = None
) -> tuple[Result | Failure | Conflict, list[int]]:
    """Run statements in a new transaction, up to an unexpected failure, and leave it open.

    Returns the result of the last one, and the `last_row_id` of each. A reader on another thread passes `on_frozen`,
    which is called when its state is chosen, and returns whether that state will do.
    """
    for counts_steps in (False, True):
        database.begin(
            time=transaction.time,
            seed=transaction.seed,
            counts_steps=counts_steps,
            foreign_keys=transaction.foreign_keys,
        )
        try:
            if on_frozen is not None:
                database.freeze()
                if not on_frozen():
                    return Conflict(0), []
            return _run_all(database, transaction)
        except TooManySteps:
            database.roll_back()
        except BaseException:
            database.roll_back()
            raise
    raise AssertionError("steps that are counted have a limit")


def _run_all(database: Database, transaction: Transaction) -> tuple[Result | Failure | Conflict, list[int]]:
    result: Result | Failure = Result()
    row_ids: list[int] = []
    for position, statement in enumerate(transaction.statements):
        result = database.run(statement)
        was_tried = position < len(transaction.expected)
        if was_tried and not _is_expected(result, transaction.expected[position]):
            return Conflict(position), []
        if isinstance(result, Failure) and (result.ends_transaction or not was_tried):
            break
        row_ids.append(result.last_row_id if isinstance(result, Result) else 0)
    return result, row_ids


def _is_expected(result: Result | Failure, expected: Expected) -> bool:
    if expected.last_row_id is not None and isinstance(result, Result) and result.last_row_id != expected.last_row_id:
        return False
    return digest(result) == expected.digest


def digest(result: Result | Failure) -> bytes:
    """Return a digest of a result without its row id, which few programs read and every insert changes."""
    if isinstance(result, PagedResult):
        result = PagedResult(result.columns, [], result.row_count, digest=result.digest)
    elif isinstance(result, Result):
        result = Result(result.columns, result.rows, result.row_count)
    return xxhash.xxh3_64_digest(encode(result))
