"""`connection.cluster` during tests, for each part of a cluster but the first.

Each part has a node of its own, because it needs its own turn. That node has the part's rows and jobs. Keys are on the
node of the first part, and so are leases and locks, because the write of a key can depend on them.
"""

import copy
from collections.abc import Callable
from functools import partial
from typing import Any

from octopii import BlockingClient


class PartClient(BlockingClient):
    """A client of the node at `address`, with the keys, leases and locks of the client `shared`."""

    def __init__(self, address: str, shared: BlockingClient) -> None:
        super().__init__(address)
        self._shared = shared
        for name in ("lease", "lock", "semaphore", "election", "list_locks"):
            setattr(self, name, getattr(shared, name))
        for name in ("propose", "propose_batch"):
            setattr(self, name, partial(self._propose_fenced, getattr(self, name)))

    @property
    def kv(self) -> Any:
        """The keys that all parts share."""
        return self._shared.kv

    def call(self, method: Any, /, *args: Any, **kwargs: Any) -> Any:
        """Call a typed method on this part's node."""
        if getattr(method, "fence", None) is not None:
            self._check_fence(method.fence)
            method = copy.copy(method)
            method.fence = None
        return super().call(method, *args, **kwargs)

    def _propose_fenced(self, propose: Callable[..., Any], *args: Any, fence: Any = None, **options: Any) -> Any:
        self._check_fence(fence)
        return propose(*args, **options)

    def _check_fence(self, fence: Any) -> None:
        """Let the shared node raise `LockNotHeld`, because this part's node does not know the lock."""
        self.kv.transaction(fence=fence).commit()
