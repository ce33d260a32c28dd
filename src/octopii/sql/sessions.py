"""Jobs in the transactions of SQLAlchemy. The functions import it when they are called, because that takes long."""

import sqlite3
from typing import TYPE_CHECKING, Any, ParamSpec

from octopii.client.api.calls import blocking
from octopii.jobs.tasks import Task
from octopii.sql.client.connection_base import ConnectionBase
from octopii.sql.client.jobs import PendingJob, encode_job
from octopii.sql.client.transactions import TransactionRunner
from octopii.sql.connection_classes import AsyncConnection
from octopii.sql.stand_in import StandIn

if TYPE_CHECKING:
    from sqlalchemy import Connection
    from sqlalchemy.ext import asyncio
    from sqlalchemy.orm import Session, scoped_session

P = ParamSpec("P")


def enqueue(
    session: "Session | scoped_session[Any] | Connection", task: Task[P, Any], /, *args: P.args, **kwargs: P.kwargs
) -> PendingJob:
    """Make a job in the transaction of a session or connection of SQLAlchemy, as `Connection.enqueue` does.

    The job exists once the outermost transaction is committed. Rolling back a nested transaction drops its jobs. The
    session is not flushed, so call `flush` first if an argument is a key that the database assigns.
    """
    from sqlalchemy import Connection, exc, orm, util

    if not isinstance(session, orm.Session | orm.scoped_session | Connection):
        raise TypeError(
            f"enqueue takes a Session or a Connection of SQLAlchemy, not {session!r:.100}; for asyncio, use "
            "await enqueue_async(session, ...), and for a connection of octopii.sql, connection.enqueue(...)"
        )
    message = encode_job(task, args, kwargs)
    connection = session if isinstance(session, Connection) else session.connection()
    adapted: Any = connection.connection.dbapi_connection  # `driver_connection` is None after `detach()`
    driver = connection.dialect.get_driver_connection(adapted)
    if not isinstance(driver, ConnectionBase | StandIn):
        raise TypeError(f"a job can only be part of a transaction of octopii://, not of {connection.engine.url}")
    if (transaction := connection.get_transaction()) is None:
        connection.begin()  # otherwise `commit` would do nothing
    elif not transaction.is_active:
        raise exc.PendingRollbackError("the job was not made, because its transaction has failed: roll that back")
    runner = driver._runner
    try:
        if isinstance(driver, AsyncConnection):
            return util.await_only(runner.enqueue(message))
        return blocking(TransactionRunner.enqueue)(runner, message)
    except sqlite3.Error as error:
        raise exc.DBAPIError.instance(None, None, error, sqlite3.Error) from error


async def enqueue_async(
    session: "asyncio.AsyncSession | asyncio.async_scoped_session[Any] | asyncio.AsyncConnection",
    task: Task[P, Any],
    /,
    *args: P.args,
    **kwargs: P.kwargs,
) -> PendingJob:
    """Make a job as `enqueue` does, in the transaction of an `AsyncSession` or `AsyncConnection` of SQLAlchemy."""
    from sqlalchemy.ext import asyncio

    if isinstance(session, asyncio.async_scoped_session):
        session = session()
    if not isinstance(session, asyncio.AsyncSession | asyncio.AsyncConnection):
        raise TypeError(
            f"enqueue_async takes an AsyncSession or an AsyncConnection of SQLAlchemy, not {session!r:.100}; without "
            "asyncio, use enqueue(session, ...), and for a connection of octopii.sql, connection.enqueue(...)"
        )
    return await session.run_sync(lambda plain: enqueue(plain, task, *args, **kwargs))
