"""What the cluster remembers of each import, so that no run doubles the rows of another.

A client cannot add a table to those of a class, and a transaction cannot write to the key-value store. But a command
commits together with its idempotency key. So each batch takes two steps:

1. The import's `Record` in the store names the rows that are in, the batch that is pending, and a new key for that.
2. The batch is sent with this key.

After a kill, the next run sends an empty command with the same key. It gets the reply to the batch if that was applied.
Otherwise it uses up the key, so that a batch which is still on its way has no effect. Each write of a record expects
its last revision, so only one of two runs can go on.

Keys expire, and with TLS they belong to a certificate. An unused key thus proves nothing by itself. So a run first uses
a key as its witness: while the cluster knows that one, it also knows all later keys of the run.
"""

import secrets
import urllib.parse
from typing import Final

import msgspec
from msgspec.structs import replace

from octopii.cli.sql.imports.checked_rows import Position
from octopii.client.api.calls import Conditional, blocking
from octopii.client.client import BlockingClient
from octopii.errors import ConfigError
from octopii.sql.client.channel import Channel
from octopii.sql.messages import Applied, Committed, Execute, Reply, Result, Statement
from octopii.wire.conditions import Conditions, IdempotencyKey

MAX_FINISHED_RECORDS = 100
"""Finished imports that are remembered for each table. An unfinished one stays until it is continued or replaced."""

_PREFIX: Final = "octopii/import/"
_REQUEST_HASH: Final = b"import.."  # the same for all commands, so that any of them counts as a repetition

# Without a turn, these do not wait for other writers, and their replies are never an `Applied`.
_EMPTY: Final = Execute([])
_WITNESS: Final = Execute([Statement("SELECT 1")])


class Record(msgspec.Struct, frozen=True, kw_only=True):
    """One import. Its rows up to `done` are in, except for the first `skipped`, which the user has left out."""

    part: str | None
    path: str
    first_row: str
    """The digest of that row, by which a copy of the file is recognised."""
    chosen_line: int | None
    """That of `--from`."""
    skipped: int
    done: Position
    pending: Position | None = None
    """The end of the batch that may be in too."""
    run: str = ""
    attempt: int = 0
    """With `run`, this makes the key of that batch. Attempt 0 is the witness."""
    is_finished: bool = False
    asked_about: str = ""
    """The digest of the last file that could not continue this import, so that its user was asked for `--from`."""

    @property
    def has_rows(self) -> bool:
        """Whether some of its rows are in, or may be."""
        return self.pending is not None or self.done.rows > self.skipped

    def may_be_of_part(self, part: str | None) -> bool:
        """Whether it may belong to this database. The only one of a composite can be used without its name."""
        return self.part == part or None in (self.part, part)


class Records:
    """The records of one table. Its methods raise `OctopiiError` and `sqlite3.Error`.

    They raise `Conflict` if another run has changed a record since `read`.
    """

    def __init__(self, client: BlockingClient, channel: Channel, table: str) -> None:
        self._kv = client.kv
        self._channel = channel
        self._prefix = f"{_PREFIX}{urllib.parse.quote(table.lower(), safe='')}/"
        self._revisions: dict[str, int] = {}

    def read(self) -> dict[str, Record]:
        """Return all records by their names, the newest first."""
        items = self._kv.get_prefix(self._prefix, timeout=self._channel.timeout)
        records = {}
        for key, item in sorted(items.items(), key=lambda pair: -pair[1].revision):
            name = key.removeprefix(self._prefix)
            self._revisions[name] = item.revision
            try:
                records[name] = msgspec.json.decode(item.value, type=Record)
            except msgspec.DecodeError:
                raise ConfigError(f"the key {key} is no record of .import; remove it with octopii kv delete") from None
        return records

    def write(self, name: str, record: Record) -> None:
        """Create or replace a record."""
        self._revisions[name] = self._kv.put(
            self._prefix + name,
            msgspec.json.encode(record),
            if_revision=self._revisions.get(name, 0),
            timeout=self._channel.timeout,
        )

    def delete(self, name: str) -> None:
        """Delete a record that has been read or written."""
        self._kv.delete(self._prefix + name, if_revision=self._revisions.pop(name), timeout=self._channel.timeout)

    def delete_oldest(self) -> None:
        """Keep only `MAX_FINISHED_RECORDS` finished imports."""
        finished = [name for name, record in self.read().items() if record.is_finished]
        for name in finished[MAX_FINISHED_RECORDS:]:
            self._kv.delete(self._prefix + name, timeout=self._channel.timeout)

    def begin_run(self) -> str:
        """Return the name of a new run, whose witness the cluster now knows."""
        run = secrets.token_hex(16)
        self._send(_WITNESS, run, 0)
        return run

    def settle(self, name: str, record: Record) -> Record:
        """Return and store a record without its pending batch, unless the cluster has forgotten the key of that."""
        if record.pending is None:
            return record
        reply = self._send(_EMPTY, record.run, record.attempt)
        # The witness is asked second, or the batch's key could expire between the two questions.
        if reply == Result() and self._send(_EMPTY, record.run, 0) == Result():
            return record
        is_committed = isinstance(reply, Applied) and isinstance(reply.reply, Result | Committed)
        record = replace(record, done=record.pending if is_committed else record.done, pending=None)
        self.write(name, record)
        return record

    def _send(self, command: Execute, run: str, attempt: int) -> Reply:
        return blocking(Channel.propose_with_key)(self._channel, command, key_of(run, attempt))


def key_of(run: str, attempt: int) -> Conditional:
    """Return the idempotency key for one command of a run."""
    return Conditional(Conditions(IdempotencyKey(f"{_PREFIX}{run}/{attempt}", request_hash=_REQUEST_HASH)), version=1)
