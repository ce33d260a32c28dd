"""Which hash seed this process has. `octopii.cli.hash_seed` chooses it."""

import os


def known_hash_seed(id_prefix: bytes) -> int | None:
    """Return the hash seed of this process, which `octopii serve` or the user has chosen; None if it is random."""
    given = os.environ.get("PYTHONHASHSEED", "")
    return int.from_bytes(id_prefix) if id_prefix else int(given) if given.isdecimal() else None
