"""Finds the typed fields that members have begun with different values, such as a key that `__init__` generates.

No entry has the initial state, and digests and receipts cover only what commands change. But each comparison also has
the hashes of the whole fields, which commands keep up to date. If two members have written the same to a field, and
its hashes differ, then they have begun with different values.

That is only a warning, because such a program runs until a command uses the field. The texts name no hash, from which a
short secret could be guessed.
"""

from octopii.program import Program
from octopii.replica.apply.write_digests import MAX_NAMED_FIELDS, Comparison


def differing_initial_values(own: Comparison, other: Comparison) -> list[str]:
    """Return the keys of the fields whose difference no command explains."""
    return [
        key
        for key, value in own.hashes.items()
        if other.hashes.get(key, value) != value and own.writes[key].items() & other.writes.get(key, {}).items()
    ]


def describe_initial_values(program: Program, keys: list[str]) -> str:
    """Name the fields with these keys, and the likely cause; empty if all of them may differ."""
    names = [name for name, start in program.saved_fields.items() if any(key.startswith(start) for key in keys)]
    if not names:
        return ""
    return (
        f"the members have different values in {', '.join(names[:MAX_NAMED_FIELDS])}: most likely __init__ or a "
        "default takes the initial state from the time, random numbers, a variable or a file; "
    )
