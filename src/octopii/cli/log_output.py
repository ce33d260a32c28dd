"""The log output of `octopii serve` and `octopii worker`: its formats, and where it goes."""

import json
import logging
import sys
import time
from collections.abc import Iterable
from contextlib import suppress
from typing import Annotated, Any, Final, Literal

import typer

from octopii.log_text import enable_loggers, exception_text, log_text

_STANDARD_FIELDS: Final = {*vars(logging.makeLogRecord({})), "message", "asctime", "node_id"}
"""The attributes of a record that do not come from `extra`, or that JSON has under another name."""


class JsonLines(logging.Formatter):
    """Formats log records as JSON, one object per line, with the fields of `extra`."""

    def format(self, record: logging.LogRecord) -> str:
        """Format one record."""
        fields: dict[str, Any] = {
            "time": time.strftime("%Y-%m-%dT%H:%M:%S", time.gmtime(record.created)) + f".{int(record.msecs):03d}Z",
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
        }
        if (node_id := getattr(record, "node_id", None)) is not None:
            fields["node"] = node_id
        if record.exc_info and record.exc_info[1] is not None:
            fields["exception"] = exception_text(record.exc_info[1])
        for name, value in vars(record).items():
            if name not in _STANDARD_FIELDS:
                fields.setdefault(str(name), _json_value(value))
        return json.dumps(fields)


def _json_value(value: object) -> object:
    """Return a value that JSON can hold. What it cannot hold becomes text, so that no record is lost for it."""
    with suppress(Exception):
        return json.loads(json.dumps(value, default=str, allow_nan=False))
    with suppress(Exception):
        return str(value)
    return object.__repr__(value)


class TextLines(logging.Formatter):
    """Formats log records for people. Errors may quote any text, so control characters are escaped."""

    def format(self, record: logging.LogRecord) -> str:
        """Format one record."""
        return log_text(super().format(record))


LogFormatOption = Annotated[
    Literal["text", "json"], typer.Option(metavar="FORMAT", help="Format of the log output: text or json.")
]


def set_up_logging(log_format: str) -> None:
    """Send the package's log output to standard error, and nowhere else."""
    own = logging.getLogger("octopii")
    own.handlers[:] = [_create_handler(log_format)]
    own.setLevel(logging.INFO)
    own.propagate = False


def join_application_logging(log_format: str, modules: Iterable[str]) -> None:
    """Send the package's log output to the handlers that these modules have set up, or else to standard error.

    If they have set up none, what they log goes to standard error too. JSON was asked for, so it always does.
    """
    enable_loggers()
    own, handler = logging.getLogger("octopii"), _create_handler(log_format)
    own.setLevel(own.level or logging.INFO)
    if _has_output(logging.root):
        has_handler = False
    else:
        logging.root.addHandler(handler)
        has_handler = own.propagate = own.propagate and not _has_output(own)  # else a terminal would show lines twice
        for module in modules:
            package = logging.getLogger(module.partition(".")[0])
            package.setLevel(package.level or logging.INFO)
    if log_format == "json" and not has_handler:
        own.addHandler(handler)


def _has_output(logger: logging.Logger) -> bool:
    return any(not isinstance(handler, logging.NullHandler) for handler in logger.handlers)


def _create_handler(log_format: str) -> logging.Handler:
    handler = logging.StreamHandler(sys.stderr)
    handler.setFormatter(JsonLines() if log_format == "json" else TextLines("%(asctime)s %(levelname)s %(message)s"))
    return handler
