"""Runs single commands of the command line, with the real executable or in this process."""

import contextlib
import logging
import os
import subprocess
from pathlib import Path

from typer.testing import CliRunner

from octopii.cli.app import app
from tests.support.processes import OCTOPII, TIMEOUT_SECONDS
from tests.support.waiting import wait_until


def octopii(
    *arguments: object, data: bytes | None = None, cwd: Path | None = None, environment: dict[str, str] | None = None
) -> "subprocess.CompletedProcess[bytes]":
    """Run a command and wait for it."""
    return subprocess.run(
        [OCTOPII, *map(str, arguments)],
        input=data,
        stdin=None if data is not None else subprocess.DEVNULL,
        capture_output=True,
        timeout=TIMEOUT_SECONDS,
        check=False,
        cwd=cwd,
        env={**os.environ, **(environment or {})},
    )


def invoke(
    *arguments: object, data: bytes | None = None, cwd: Path | None = None, environment: dict[str, str] | None = None
) -> "subprocess.CompletedProcess[bytes]":
    """Run a command in this process, which saves the start of Python. Not for `serve`, which sets up its process."""
    words = [str(word) for word in arguments]
    logger = logging.getLogger("octopii")
    before = logger.handlers[:], logger.level, logger.propagate
    with contextlib.chdir(cwd or "."):
        ran = CliRunner().invoke(app, words, input=data, env=environment, catch_exceptions=False)
    logger.handlers[:], level, logger.propagate = before  # a handler of the command writes to a closed stream
    logger.setLevel(level)
    logging.disable(logging.NOTSET)  # `octopii sim` silences its process
    return subprocess.CompletedProcess(words, ran.exit_code, ran.stdout_bytes, ran.stderr_bytes)


def one_line(ran: "subprocess.CompletedProcess[bytes]") -> str:
    """Return the only line that a failed command prints on standard error. Standard output is empty."""
    assert ran.stdout == b"", ran.stdout
    lines = [line for line in ran.stderr.decode().splitlines() if line.startswith("octopii: ")]
    assert len(lines) == 1, ran.stderr
    assert b"Traceback" not in ran.stderr
    return lines[0]


def signal_another_thread(pid: int, number: int) -> None:
    """Signal a process so that its main thread sleeps on, as can happen when two signals come at the same time."""
    wait_until(lambda: Path(f"/proc/{pid}/stat").read_text().rpartition(") ")[2].startswith("S"))
    os.kill(min(int(name) for name in os.listdir(f"/proc/{pid}/task") if int(name) != pid), number)
