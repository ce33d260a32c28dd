"""Recognises the transactions that only delete, which a cluster accepts while its memory or disks are full."""

from octopii.sql.messages import CommitJobs, Execute, Upload, decode_command
from octopii.sql.tokens import main_verb

_DELETING = frozenset({"delete", "drop"})

_HARMLESS = frozenset({"", "select", "values", "savepoint", "release", "rollback"})
"""What a transaction that deletes may also contain. An ORM reads the rows first, and may nest transactions."""


def only_deletes(command: bytes) -> bool:
    """Whether a command is a transaction that writes only with DELETE and DROP. Raises `msgspec.DecodeError`.

    A large transaction does not count: its statements are uploaded in pieces, which are stored before they are read.
    """
    message = decode_command(command)
    if isinstance(message, Upload | CommitJobs):
        return False
    if not isinstance(message, Execute) and message.transaction.uploaded_bytes:
        return False
    statements = message.statements if isinstance(message, Execute) else message.transaction.statements
    return all(main_verb(statement.text) in _DELETING | _HARMLESS for statement in statements)
