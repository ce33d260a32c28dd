"""Users' text stays text in the log."""

import json
import logging
import math
import re
import subprocess
import sys
from pathlib import Path

import octopii
from octopii.base.log_text import get_logger, log_text
from octopii.cli.log_output import JsonLines, TextLines

FORGED = "x\x1b[2J\r\n2030-01-01 00:00:00,000 CRITICAL node 1: has failed"


def test_no_text_forges_a_record(caplog) -> None:
    """That holds for messages and tracebacks, with a handler that knows nothing of it."""
    get_logger("octopii.client").error("failed: %s", FORGED, exc_info=ValueError(FORGED))
    first, *others = caplog.text.splitlines()
    assert first.endswith(r"failed: x\x1b[2J\r")
    assert len(others) == 3
    assert all(line.startswith("  | ") and line.isprintable() for line in others)
    assert log_text(caplog.text.rstrip()) == caplog.text.rstrip()


def test_every_logger_is_protected() -> None:
    """A new logger has to come from `get_logger`."""
    source = "".join(path.read_text() for path in Path(octopii.__file__).parent.rglob("*.py"))
    protected = set(re.findall(r'get_logger\("(octopii[^"]*)"\)', source))
    assert set(re.findall(r'getLogger\("(octopii[^"]*)"\)', source)) <= protected
    assert "getLogger(__name__)" not in source


def test_importing_the_package_creates_no_logger() -> None:
    """`logging.config.dictConfig` disables those that exist, so a node that starts after it would be silent."""
    program = "import logging, octopii; print(*logging.root.manager.loggerDict)"
    assert "octopii" not in subprocess.check_output([sys.executable, "-c", program], text=True, timeout=60)


def test_a_worker_protects_what_its_tasks_log() -> None:
    """Their loggers are not those of the package."""
    text = TextLines().format(logging.makeLogRecord({"msg": FORGED}))
    assert text.startswith("x\\x1b[2J\\r\n  | 2030")


def test_json_keeps_extra_fields() -> None:
    """A value that JSON cannot hold becomes text, and no field replaces one of the record's own."""
    extra = {"order": 7, "tags": [Path("a")], "ratio": math.nan, "pairs": {(1, 2): 3}, "level": "high", "node_id": 2}
    record = logging.getLogger("shop").makeRecord("shop", logging.INFO, "", 0, "sold", (), None, extra=extra)
    fields = json.loads(JsonLines().format(record))
    del fields["time"]
    own = {"level": "info", "logger": "shop", "message": "sold", "node": 2}
    assert fields == own | {"order": 7, "tags": ["a"], "ratio": "nan", "pairs": "{(1, 2): 3}"}
