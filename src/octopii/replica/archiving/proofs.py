"""Tells whose entries an archive has, even if the leader's log no longer has them.

To continue a history is to prune it, and after volumes were put back, it may have the only copy of acknowledged writes.
Index and term do not identify an entry then, because the cluster can use a term a second time. But it begins that term
with another second entry, and each node remembers how its terms began (`octopii.replica.cluster.histories`).

A *proof* is the `CommitPoint` of the last entry that may have a write (`find_last_write`). Each log file has one, and
that of a snapshot follows from its manifest. Two logs with this entry also agree in all entries before it.
"""

import enum
from collections.abc import Sequence

from octopii.replica.cluster.histories import contradicts, find_term
from octopii.wire.handshake import CommitPoint, TermRange

NO_PROOF = CommitPoint()
"""Stands for a file that has none, or cannot be read."""


class Match(enum.Enum):
    """How the end of a history compares with what a node has committed."""

    AGREES = enum.auto()
    UNKNOWN = enum.auto()
    CONTRADICTS = enum.auto()


def check_proof(terms: Sequence[TermRange], proof: CommitPoint) -> Match:
    """Compare an entry of the archive with the terms that a node has committed."""
    known = find_term(terms, proof.index)
    if known is None:
        return Match.UNKNOWN
    if known.term != proof.term or contradicts(proof, known):
        return Match.CONTRADICTS
    if proof.index == 1:
        return Match.AGREES  # that entry has created the cluster, whose id is in the name of the history
    return Match.AGREES if known.checksum and proof.checksum else Match.UNKNOWN
