"""Shows any value of typed state as JSON that is safe in a terminal. `plain_values` says how each type appears."""

import json
import re
import sys

import msgspec

from octopii.typed.json.plain_values import plain_value

_NOT_ASCII = re.compile(r"[^\x00-\x7e]")


def json_from_value(value: object, *, indent: bool = False) -> str:
    """Return JSON for standard output, in which every character that cannot be printed is escaped."""
    text = json.dumps(plain_value(value), ensure_ascii=not sys.stdout.encoding.lower().startswith("utf"))
    text = _NOT_ASCII.sub(lambda found: found[0] if found[0].isprintable() else json.dumps(found[0])[1:-1], text)
    return msgspec.json.format(text, indent=2) if indent else text
