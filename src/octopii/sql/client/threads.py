"""`check_same_thread`: keeps a thread from joining, committing or dropping the transaction of another one."""

import sqlite3
import threading
from typing import Final
from weakref import WeakSet

from octopii.sql.client.open_transaction import OpenTransaction

_REMEDY: Final = (
    "give each thread its own connection, or pass check_same_thread=False if the threads take turns in one transaction"
)


class ThreadCheck:
    """Unlike the module `sqlite3`, it lets a connection change hands between two transactions."""

    def __init__(self) -> None:
        self._interrupted = WeakSet[threading.Thread]()  # their transaction has ended, and they do not know that yet

    def report_interruption(self) -> None:
        """Raise `ProgrammingError` once if another thread has ended the transaction of the current one.

        Its commit would be too late: after a BEGIN in autocommit, each further statement would be stored by itself.
        """
        if self._interrupted and threading.current_thread() in self._interrupted:
            self.on_rollback()
            raise sqlite3.ProgrammingError(
                f"the transaction was rolled back, because another thread has used its connection: {_REMEDY}"
            )

    def on_rollback(self) -> None:
        """The current thread expects nothing more of its transaction."""
        self._interrupted.discard(threading.current_thread())

    def enter(self, transaction: OpenTransaction, *, is_query: bool) -> sqlite3.Error | None:
        """Let the current thread use a transaction, or return the error with which that has to end."""
        current = threading.current_thread()
        others = transaction.threads - {current}
        if others and not transaction.has_effect:
            # Threads may read together. But any other call could end the transaction, and a thread that then wrote
            # back what it has read would lose an update.
            others = set() if is_query else {each for each in others if each.is_alive()}
        if not others:
            if not is_query:
                transaction.threads.clear()  # of readers that have ended
            transaction.threads.add(current)
            return None
        self._interrupted |= others
        name = min(each.name for each in others)
        return sqlite3.ProgrammingError(
            f"the thread {name} had a transaction open on this connection, which is now rolled back: {_REMEDY}"
        )
