"""Looks up host names, so that a name that hangs delays no other name, and not the end of the process.

A lookup cannot be cancelled, so abandoned ones would fill the small pool of an event loop. Here each name has at most
one lookup at a time, on a daemon thread of its own, and all callers in the process share it. No result is cached.
"""

import encodings.idna  # noqa: F401  (or the first lookup imports it, and a fork meanwhile inherits a held lock)
import errno
import socket
from concurrent.futures import Future
from typing import Final

from aiohappyeyeballs import AddrInfoType

from octopii.base.fork import leave_at_fork
from octopii.base.native import start_daemon, unpatched

MAX_LOOKUPS = 1024
"""Names that are looked up at a time. Each takes a thread; all members of many clusters are fewer."""

Addresses = list[AddrInfoType]


class Resolver:
    """The lookups in progress. Any thread may use it."""

    def __init__(self) -> None:
        self.leave_to_parent()
        leave_at_fork(self)

    def leave_to_parent(self) -> None:
        """Begin anew, because a forked process has none of the threads."""
        self._lock = unpatched("_thread", "allocate_lock")()
        self._waiting: dict[str, dict[Future[Addresses], int]] = {}  # by name, each caller with its port

    def look_up(self, host: str, port: int) -> Future[Addresses]:
        """Return the future result of `getaddrinfo`; cancel it to give up. Raises `OSError` at the limit."""
        future = Future[Addresses]()
        with self._lock:
            is_first = host not in self._waiting
            if is_first and len(self._waiting) >= MAX_LOOKUPS:
                raise OSError(errno.EAGAIN, f"the lookups of {MAX_LOOKUPS} other names hang; check the name servers")
            waiting = self._waiting.setdefault(host, {})
            waiting[future] = port
        future.add_done_callback(waiting.pop)
        if is_first:
            try:
                start_daemon(lambda: self._run(host), "octopii-lookup")  # a greenlet would never run beside a loop
            except RuntimeError:  # the process may have no more threads, or is ending
                self._run(host)
        return future

    def _run(self, host: str) -> None:
        found: Addresses | Exception
        try:
            found = list(unpatched("socket", "getaddrinfo")(host, 0, type=socket.SOCK_STREAM))
        except Exception as error:  # noqa: BLE001  (the callers get it)
            found = error
        with self._lock:
            waiting = self._waiting.pop(host).copy()
        for future, port in waiting.items():
            if not future.set_running_or_notify_cancel():
                continue
            if isinstance(found, Exception):
                future.set_exception(found)
            else:
                future.set_result([(*each[:4], (each[4][0], port, *each[4][2:])) for each in found])


RESOLVER: Final = Resolver()
