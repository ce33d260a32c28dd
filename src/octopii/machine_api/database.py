"""What a database is to a node.

Two kinds of state machine keep rows in an SQLite file: `SqliteStateMachine`, and a class with tables. A node applies
their commands and takes their snapshots like those of any other. `ReplicatedDatabase` has everything else that it asks
of them, so nothing below `octopii.sql` has to import that package, or SQLite.
"""

from abc import ABC, abstractmethod
from collections.abc import Mapping
from typing import Final

from octopii.state_machine import StateMachine

# The names of the two halves in the snapshot of a class with tables. No part of a composite has a colon in its name.
FIELDS: Final = ":fields"
TABLES: Final = ":tables"


class ReplicatedDatabase(ABC):
    """The database of one state machine. A restore may replace the objects in it, so do not keep one.

    Only the thread that applies commands may use it, unless a method says otherwise.
    """

    __slots__ = ()

    @abstractmethod
    def library_versions(self) -> str:
        """Return the versions of SQLite and of the packages that SQL functions use. They are part of the program."""

    @staticmethod
    @abstractmethod
    def tries_write(query: bytes) -> bool:
        """Whether a query is the trial of a write, which a client that may only read must not send.

        Any thread may call this, also after a restore.
        """

    @abstractmethod
    def query_quickly(self, query: bytes) -> bytes | None:
        """Return what `query` of the state machine would, or None if it has to run on the apply thread.

        The node's own thread calls this while the apply thread is idle, and sends no heartbeats meanwhile. So it must
        not run the user's code, wait for a disk, or raise.
        """

    @abstractmethod
    def rows(self) -> StateMachine | None:
        """Return what saves, restores and compacts the rows and nothing else. A pre-copy loads that ahead.

        It is None if the user's class overrides one of those steps, and so may keep other state together with the rows.
        """

    @abstractmethod
    def retire(self) -> None:
        """Close and delete the files, because a restore has replaced the state machine."""


class ClassDatabase(ReplicatedDatabase):
    """The database of a class with tables. Its schema is part of the program, and typed commands write to it."""

    __slots__ = ()

    @abstractmethod
    def rows(self) -> StateMachine:
        """Return the half of the class that its snapshots have as `TABLES`."""

    @abstractmethod
    def fields(self) -> StateMachine:
        """Return the other half, `FIELDS`. It can only be saved and restored."""

    @abstractmethod
    def schema_hash(self) -> str:
        """Return a hash of the text of the scripts, for the name of the program."""

    @abstractmethod
    def script_hashes(self) -> Mapping[str, int]:
        """Return a hash of the rows that the scripts have changed, under a key that members compare like a field."""

    @abstractmethod
    def find_defects(self) -> list[str]:
        """Describe the indexes and triggers that the scripts lose, and the parts of the schema that they break."""

    @abstractmethod
    def followed_version(self) -> int:
        """Return the `snapshot_version` that `rows` has in a program whose statements can be repeated here; or 0."""

    @abstractmethod
    def run_due_scripts(self) -> None:
        """Run the scripts that a restore has left for the end of a pre-copy. Raises `ValueError`."""

    @abstractmethod
    def repeat_transaction(self, transaction: bytes) -> None:
        """Run the statements that a command has committed in another program, as a pre-copy has recorded them."""

    @abstractmethod
    def dump_rows(self) -> bytes:
        """Return bytes that are equal if the rows are. Files with equal rows may differ."""


class HasDatabase:
    """The base of a state machine with a database. It has one name, so that all others stay free for users' classes."""

    __slots__ = ()

    def _octopii_database(self) -> ReplicatedDatabase:
        raise NotImplementedError


def database_of(state_machine: StateMachine) -> ReplicatedDatabase | None:
    """Return the database of this very state machine, if it has one. This opens no file."""
    return state_machine._octopii_database() if isinstance(state_machine, HasDatabase) else None


def class_database_of(state_machine: StateMachine) -> ClassDatabase | None:
    """Return the database of a class with tables; None for any other state machine."""
    database = database_of(state_machine)
    return database if isinstance(database, ClassDatabase) else None
