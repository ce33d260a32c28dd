"""Reads the events of a watch, and lets a node forget the changes that a watch could resume from."""

import http.client
from urllib.parse import urlsplit

from octopii import BlockingNode
from octopii.store.messages import MAX_VALUE_BYTES
from octopii.store.store import StoreLimits


class Events:
    """An open stream of events."""

    def __init__(self, url: str, path: str, **headers: str) -> None:
        self._connection = http.client.HTTPConnection(urlsplit(url).netloc, timeout=20.0)
        self._connection.request(
            "GET",
            f"{urlsplit(url).path}v1/watch/{path}",
            headers={name.replace("_", "-"): value for name, value in headers.items()},
        )
        self.response = self._connection.getresponse()

    def next(self) -> dict[str, str]:
        """Return the fields of the next event."""
        fields: dict[str, str] = {}
        while True:
            line = self.response.readline().decode().rstrip("\n")
            if line and not line.startswith(":"):
                name, _, value = line.partition(": ")
                fields[name] = value
            elif fields:
                return fields

    def close(self) -> None:
        """Close the connection."""
        self._connection.close()


def forget_history(node: BlockingNode) -> int:
    """Write another key until no earlier change is kept; return the last revision."""
    count = StoreLimits().history_bytes // MAX_VALUE_BYTES + 1
    return max(node.kv.put("other", bytes(MAX_VALUE_BYTES)) for _ in range(count))
