"""The seeds of `self.rng`, which nobody can compute without a secret.

The cluster id and a command's place in the log are no secrets: the metrics show them. So a command's seed is keyed by a
secret from the log, which all members share. A query's seed is keyed by a secret of its own process, so its numbers say
nothing about those of a command, or of another query.
"""

import random
from hashlib import blake2b

import xxhash

SECRET_BYTES = 32

SQL_SEED_BITS = 63
"""The messages of SQL carry a seed as a signed 64-bit number."""


def derive(secret: bytes, purpose: bytes) -> bytes:
    """Return a further secret, from which neither the given one nor one for another purpose follows."""
    return blake2b(purpose, key=secret, digest_size=SECRET_BYTES).digest()


def command_seed(secret: bytes, cluster_id: bytes, index: int, position: int) -> int:
    """Return the seed of the command at this place. There is no secret outside a cluster, or before its version 10."""
    place = b"%b|%d|%d" % (cluster_id, index, position)
    return int.from_bytes(derive(secret, place)) if secret else xxhash.xxh3_128_intdigest(place)


class QueryNumbers:
    """The random numbers of the queries of one process."""

    def __init__(self, secret: bytes) -> None:
        self._secret = secret
        self._seeds = 0
        self.generator: random.Random | None = None
        """The generator of the running query, once it has asked for one. The node resets this before each query."""

    def rng(self) -> random.Random:
        """Return the generator of the running query."""
        if self.generator is None:
            self.generator = random.Random(self._next_seed())
        return self.generator

    def sql_seed(self) -> int:
        """Return a seed for a statement. Every read needs one, and this is much cheaper than seeding a generator."""
        return self._next_seed() % (1 << SQL_SEED_BITS)

    def fork(self) -> "QueryNumbers":
        """Return the numbers for a query that runs on another thread."""
        self._seeds += 1
        return QueryNumbers(derive(self._secret, b"fork %d" % self._seeds))

    def _next_seed(self) -> int:
        self._seeds += 1
        return int.from_bytes(derive(self._secret, b"query %d" % self._seeds))
