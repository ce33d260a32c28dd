"""Keeps the writes of later commands out of a snapshot."""

from threading import RLock
from typing import Any, Final

from octopii.typed.tracking.nodes import Container, Node


class FrozenTree:
    """The state as of one moment, for a snapshot that another thread writes while commands go on.

    A command saves the contents of a node before it first writes to it, and marks all nodes above. The other thread
    encodes unmarked values as they are. It holds `lock` meanwhile, so that none of them gets marked.
    """

    def __init__(self) -> None:
        self.lock: Final = RLock()
        self._marked: dict[int, Node] = {}
        self._saved: dict[int, Any] = {}
        self._encoded: dict[int, tuple[Any, bytes]] = {}  # records that are handled as a whole, with their codecs

    def preserve(self, node: Any, contents: Any = None) -> None:
        """Save the contents of a node, unless that has been done."""
        if id(node._value) in self._saved:
            return
        with self.lock:
            self._saved[id(node._value)] = node._copy() if contents is None else contents
            while node is not None and id(node._value) not in self._marked:
                self._marked[id(node._value)] = node
                if node._type.layout is not None and node._type.fields is None:
                    self._encoded[id(node._value)] = node._type.codec, node._type.codec.encode(node._value)
                node = node._parent

    def contents(self, container: Any) -> Any:
        """Return the items that a container had. Each of them still needs `resolve`."""
        with self.lock:
            if id(container) in self._saved:
                return self._saved[id(container)]
            return container._copy() if isinstance(container, Container) else container

    def resolve(self, value: Any) -> Any:
        """Return a value as it was. The result is valid while the caller holds `lock`."""
        node = self._marked.get(id(value))
        if node is None:
            return value
        if id(value) in self._encoded:
            codec, payload = self._encoded[id(value)]
            return codec.decode(payload)
        return node._rebuild(self._saved[id(value)] if id(value) in self._saved else node._copy(), self.resolve)
