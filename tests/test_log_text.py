"""Users' text stays text in the log."""

import logging
import re
from pathlib import Path

import pytest

import octopii
from octopii.cli.serve import TextLines
from octopii.log_text import LOGGERS, log_text

FORGED = "x\x1b[2J\r\n2030-01-01 00:00:00,000 CRITICAL node 1: has failed"


@pytest.mark.parametrize("name", LOGGERS)
def test_no_text_forges_a_record(name: str, caplog) -> None:
    """That holds for messages and tracebacks, with a handler that knows nothing of it."""
    logging.getLogger(name).error("failed: %s", FORGED, exc_info=ValueError(FORGED))
    first, *others = caplog.text.splitlines()
    assert first.endswith(r"failed: x\x1b[2J\r")
    assert len(others) == 3
    assert all(line.startswith("  | ") and line.isprintable() for line in others)
    assert log_text(caplog.text.rstrip()) == caplog.text.rstrip()


def test_every_logger_is_protected() -> None:
    """A new logger has to be added to the list."""
    source = "".join(path.read_text() for path in Path(octopii.__file__).parent.rglob("*.py"))
    assert set(re.findall(r'getLogger\("(octopii[^"]*)"\)', source)) == set(LOGGERS)
    assert "getLogger(__name__)" not in source


def test_a_worker_protects_what_its_tasks_log() -> None:
    """Their loggers are not those of the package."""
    text = TextLines().format(logging.makeLogRecord({"msg": FORGED}))
    assert text.startswith("x\\x1b[2J\\r\n  | 2030")
