"""Runs `octopii dev`, and calls the application that it serves."""

import contextlib
import os
import signal
import subprocess
import urllib.request

from tests.node.cluster import free_addresses
from tests.support.processes import OCTOPII
from tests.support.waiting import wait_long


class Dev:
    """A running `octopii dev` in a process group of its own, as a shell starts it.

    A test that halts the node and then corrects the code needs `has_terminal`. The halt may come before the node has
    reported that it is ready. Without a terminal, such a halt ends `octopii dev`.
    """

    def __init__(self, directory, *arguments, has_terminal=False):
        self.bind, self.http = free_addresses(2)
        self._log, self._read = directory / "output", 0
        environment = os.environ | {
            "PATH": f"{OCTOPII.parent}:{os.environ['PATH']}",
            "OCTOPII_TLS_CA": "production.pem",
        }
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        self._terminal_ends = os.openpty() if has_terminal else ()
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [OCTOPII, "dev", "--bind", self.bind, "--http", self.http, *arguments],
                cwd=directory,
                env=environment,
                stdin=self._terminal_ends[1] if has_terminal else subprocess.DEVNULL,
                stdout=log,
                stderr=log,
                start_new_session=True,
            )

    def expect(self, text):
        """Wait for a text in the output, after the last expected one."""
        wait_long(lambda: text in self._log.read_text()[self._read :], detail=self._log.read_text)
        self._read = self._log.read_text().index(text, self._read) + len(text)

    def press_ctrl_c(self):
        os.killpg(self.process.pid, signal.SIGINT)
        return self.process.wait(60)

    def close(self):
        with contextlib.suppress(ProcessLookupError):
            os.killpg(self.process.pid, signal.SIGKILL)
        self.process.wait()
        for descriptor in self._terminal_ends:
            os.close(descriptor)
        wait_long(lambda: not is_reachable(f"http://{self.http}/livez"), detail=self._log.read_text)


def get(url):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as reply:
        return reply.read().decode()


def is_reachable(url):
    with contextlib.suppress(OSError):
        return get(url) is not None
    return False
