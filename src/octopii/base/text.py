"""Turns the bytes of a user's file or pipe into text."""

import codecs
import io
import json
import re
from typing import BinaryIO, Final, cast

UNDECODABLE: Final = re.compile(r"[\ud800-\udfff]")
"""Finds where `open_text` could not decode its input. No valid text has a surrogate."""

# "surrogateescape" does the same for UTF-8, but raises for most faults in UTF-16 and UTF-32. A stream is decoded block
# by block, so an exception would not tell the line.
_AS_SURROGATE: Final = "octopii.surrogate"
codecs.register_error(_AS_SURROGATE, lambda error: ("\udcff", cast(UnicodeDecodeError, error).end))


def open_text(file: BinaryIO) -> io.TextIOWrapper:
    """Return the text of an unread file in UTF-8, UTF-16 or UTF-32, without its byte order mark.

    Line ends stay as they are, and bytes that cannot be decoded become `UNDECODABLE`. Closing the text closes the file.
    """
    # Around a buffered pipe, a second buffer would wait until it is full.
    data = io.BufferedReader(cast(io.RawIOBase, getattr(file, "raw", file)))
    return io.TextIOWrapper(data, json.detect_encoding(data.peek(4)), _AS_SURROGATE, newline="")


def decode_text(data: bytes) -> str:
    """Return what `open_text` makes of a whole file."""
    return open_text(io.BytesIO(data)).read()
