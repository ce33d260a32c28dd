"""Runs `octopii dev`, and calls the application that it serves."""

import contextlib
import os
import signal
import subprocess
import urllib.request

from tests.node.cluster import free_addresses
from tests.support.processes import OCTOPII
from tests.waiting import wait_long


class Dev:
    """A running `octopii dev` in a process group of its own, as in a terminal."""

    def __init__(self, directory, *arguments):
        self.bind, self.http = free_addresses(2)
        self._log, self._read = directory / "output", 0
        environment = os.environ | {
            "PATH": f"{OCTOPII.parent}:{os.environ['PATH']}",
            "OCTOPII_TLS_CA": "production.pem",
        }
        environment.pop("PYTHONDONTWRITEBYTECODE", None)
        with self._log.open("wb") as log:
            self.process = subprocess.Popen(
                [OCTOPII, "dev", "--bind", self.bind, "--http", self.http, *arguments],
                cwd=directory,
                env=environment,
                stdin=subprocess.DEVNULL,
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
        wait_long(lambda: not is_reachable(f"http://{self.http}/livez"), detail=self._log.read_text)


def get(url):
    with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(url, timeout=60) as reply:
        return reply.read().decode()


def is_reachable(url):
    with contextlib.suppress(OSError):
        return get(url) is not None
    return False
