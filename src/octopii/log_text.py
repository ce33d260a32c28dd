"""Keeps users' text from forging log lines or sending escape codes, whichever handlers a program has set up.

Errors may quote any text. So a record gets escapes for its control characters, and a margin before each further line.
"""

import logging
import re
from typing import Final

# All control characters but tab and newline; those that break or reorder a line; and halves of surrogate pairs.
CONTROLS: Final = re.compile(r"[\x00-\x08\x0b-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")

_MARGIN: Final = "  | "
_WITHOUT_MARGIN: Final = re.compile(rf"\n(?!{re.escape(_MARGIN)})")


def escape_controls(text: str) -> str:
    """Return text with Python's escapes for its control characters, except for tab and newline."""
    return CONTROLS.sub(lambda found: found[0].encode("unicode_escape").decode(), text)


def log_text(text: str) -> str:
    """Return text in which only the first line can pass for a record. Applying it again changes nothing."""
    return text if text.isprintable() else _WITHOUT_MARGIN.sub(f"\n{_MARGIN}", escape_controls(text))


def _clean(record: logging.LogRecord) -> bool:
    try:
        message = record.getMessage()
    except Exception:  # noqa: BLE001  (such as a user's `__str__`; a handler reports it, where a filter would raise)
        return True
    if (cleaned := log_text(message)) != message:  # otherwise tools can still group records by their template
        record.msg, record.args = cleaned, ()
    if record.exc_info:
        record.exc_text = _MARGIN + log_text(logging.Formatter().formatException(record.exc_info))
    return True


def get_logger(name: str) -> logging.Logger:
    """Return a logger whose records pass through `log_text`. The filter of its parent would not see them."""
    logger = logging.getLogger(name)
    logger.addFilter(_clean)
    return logger
