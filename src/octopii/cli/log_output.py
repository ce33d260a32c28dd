"""The log output of `octopii serve` and `octopii worker`: its formats, and where it goes."""

import json
import logging
import sys
import time
from typing import Annotated, Any, Literal

import typer

from octopii.log_text import log_text


class JsonLines(logging.Formatter):
    """Formats log records as JSON, one object per line."""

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
        if record.exc_info:
            fields["exception"] = self.formatException(record.exc_info)
        return json.dumps(fields)


class TextLines(logging.Formatter):
    """Formats log records for people. Errors may quote any text, so control characters are escaped."""

    def format(self, record: logging.LogRecord) -> str:
        """Format one record."""
        return log_text(super().format(record))


LogFormatOption = Annotated[
    Literal["text", "json"], typer.Option(metavar="FORMAT", help="Format of the log output: text or json.")
]


def set_up_logging(log_format: str) -> logging.Handler:
    """Send the package's log output to standard error; returns the handler."""
    handler = logging.StreamHandler(sys.stderr)
    if log_format == "json":
        handler.setFormatter(JsonLines())
    else:
        handler.setFormatter(TextLines("%(asctime)s %(levelname)s %(message)s"))
    root = logging.getLogger("octopii")
    root.handlers[:] = [handler]
    root.setLevel(logging.INFO)
    root.propagate = False
    return handler
