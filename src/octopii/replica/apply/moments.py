"""Which time and seed a replica gives to the new scripts of a class with tables.

A script has no place in the log: each member runs it on the snapshot that it has loaded, and these differ. But a state
may only cross a switch if it has missed no command and no compaction (`gate.py`). So all such states have the same last
one, and so has every later replay. Nothing else may change the moment, not even the entry that logs a secret: a standby
can pass that entry after it has run its scripts.
"""

import msgspec

from octopii.base.seeds import derive
from octopii.environment.scripts import Moment
from octopii.replica.apply.work import SnapshotManifest


class LastCommand(msgspec.Struct, array_like=True, frozen=True, gc=False):
    """The last entry with a command or compaction of the user's state machine, and the secret under which that ran.

    Before cluster version 10, there is no secret, and no snapshot records the entry.
    """

    index: int = 0
    utc_ns: int = 0
    secret: bytes = b""

    def moment(self, cluster_id: bytes) -> Moment | None:
        """Return the moment of new scripts; None if only some members know the entry.

        A restored cluster runs its scripts before it can log a secret. Its id still gives it numbers of its own.
        """
        if not self.secret:
            return None
        return Moment(self.utc_ns / 1e9, _seed(self.secret, cluster_id, self.index), follows_version_10=True)


def moment_of_backup(manifest: SnapshotManifest) -> Moment:
    """Return the moment of a snapshot without a last command. Only for one that nobody has in another form.

    There is no secret, so the key is the checksum, which no status or metric shows.
    """
    seed = _seed(b"%d" % manifest.checksum, manifest.members.cluster_id, manifest.index)
    return Moment(manifest.time.utc / 1e9, seed, follows_version_10=False)


def _seed(key: bytes, cluster_id: bytes, index: int) -> int:
    """The text of a command's seed ends with a number, so no command has this one."""
    return int.from_bytes(derive(key, b"%b|%d|scripts" % (cluster_id, index)))
