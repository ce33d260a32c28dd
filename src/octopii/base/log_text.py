"""Keeps users' text from forging log lines or sending escape codes, whichever handlers a program has set up.

Errors may quote any text. So a record gets escapes for its control characters, and a margin before each further line.
"""

import logging
import re
import traceback
from typing import Final

# All control characters but tab and newline; those that break or reorder a line; and halves of surrogate pairs.
CONTROLS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")

_MARGIN: Final = "  | "
_WITHOUT_MARGIN: Final = re.compile(rf"\n(?!{re.escape(_MARGIN)})")

_LOGGERS: Final[set[logging.Logger]] = set()


def escape_controls(text: str) -> str:
    """Return text with Python's escapes for its control characters, except for tab and newline."""
    return CONTROLS.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def one_line(text: str) -> str:
    """Return text with escapes for all its control characters, so that it cannot add a line."""
    return text if text.isprintable() else escape_controls(text).replace("\n", "\\n").replace("\t", "\\t")


def log_text(text: str) -> str:
    """Return text in which only the first line can pass for a record. Applying it again changes nothing."""
    return text if text.isprintable() else _WITHOUT_MARGIN.sub(f"\n{_MARGIN}", escape_controls(text))


def type_name(error: BaseException) -> str:
    """Return the name of an exception's type as a traceback has it."""
    kind = type(error)
    return (
        kind.__qualname__ if kind.__module__ in ("builtins", "__main__") else f"{kind.__module__}.{kind.__qualname__}"
    )


def exception_text(error: BaseException) -> str:
    """Return the traceback of an exception, even of one that makes `traceback` raise, such as by its `__getattr__`."""
    try:
        return "".join(traceback.format_exception(error)).removesuffix("\n")
    except Exception:  # noqa: BLE001
        lines = "".join(traceback.format_tb(error.__traceback__))
        return f"Traceback (most recent call last):\n{lines}{type_name(error)}: <the exception cannot be formatted>"


def _clean(record: logging.LogRecord) -> bool:
    try:
        message = record.getMessage()
    except Exception:  # noqa: BLE001  (such as a user's `__str__`; a handler reports it, where a filter would raise)
        return True
    if (cleaned := log_text(message)) != message:  # otherwise tools can still group records by their template
        record.msg, record.args = cleaned, ()
    if record.exc_info and record.exc_info[1] is not None:
        record.exc_text = _MARGIN + log_text(exception_text(record.exc_info[1]))
    return True


def get_logger(name: str) -> logging.Logger:
    """Return a logger whose records pass through `log_text`. The filter of its parent would not see them."""
    logger = logging.getLogger(name)
    logger.addFilter(_clean)
    _LOGGERS.add(logger)
    return logger


def enable_loggers() -> None:
    """Enable the package's loggers again. By default, `logging.config.dictConfig` disables all that exist."""
    for logger in list(_LOGGERS):
        logger.disabled = False
