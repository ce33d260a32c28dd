"""An archive in object storage, through obstore. It takes the endpoint and the keys from the environment."""

import contextlib
import os
import re
from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Final

from obstore.exceptions import BaseError
from obstore.store import from_url

from octopii.errors import ConfigError
from octopii.replica.archiving.layout import SNAPSHOT
from octopii.replica.disk.snapshots import COPY_BYTES

if TYPE_CHECKING:
    from obstore.store import ClientConfig, RetryConfig

PART_BYTES = 8 << 20
MAX_PARTS = 9_000
PARTS_IN_FLIGHT = 2
"""A large file is uploaded in parts of at least `PART_BYTES`. S3 permits 10,000 of them."""

MAX_ERROR_CHARACTERS = 400

_ENDPOINTS = ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT")

_RETRIES: Final["RetryConfig"] = {"max_retries": 3, "retry_timeout": timedelta(seconds=10)}
"""The archiver retries as well, and warns meanwhile."""


class BucketStore:
    """A `Store` below a prefix of a bucket."""

    def __init__(self, url: str) -> None:
        self.location = url
        endpoints = {name: os.environ[name] for name in _ENDPOINTS if name in os.environ and url.startswith("s3:")}
        for name, endpoint in endpoints.items():
            if re.fullmatch(r"https?://[!-~]+", endpoint) is None:
                raise ConfigError(f"{name} has to be a URL that begins with https:// or http://", field="archive")
        # The usual limit on a whole request would end the download of a large snapshot.
        options: ClientConfig = {"timeout": timedelta(days=1), "read_timeout": timedelta(seconds=60)}
        if any(each.startswith("http://") for each in endpoints.values()):
            options["allow_http"] = True
        try:
            self._store = from_url(url, client_options=options, retry_config=_RETRIES)
        except (BaseError, ValueError) as error:
            raise ConfigError(f"cannot use the archive {url}: {_describe(error)}", field="archive") from None

    def list(self, directory: str) -> list[str]:
        """Return the names below a prefix."""
        with _os_errors():
            found = self._store.list_with_delimiter(directory or None)
        paths = [*found["common_prefixes"], *(each["path"] for each in found["objects"])]
        return [path.rpartition("/")[2] for path in paths]

    def read(self, path: str) -> Iterator[bytes]:
        """Yield the contents of an object."""
        with _os_errors():
            for chunk in self._store.get(path).stream(min_chunk_size=COPY_BYTES):
                yield bytes(chunk)

    def write(self, path: str, chunks: Iterable[bytes], size: int) -> None:
        """Create an object."""
        with _os_errors():
            if size <= PART_BYTES:
                self._store.put(path, b"".join(chunks), use_multipart=False)
            else:
                part = max(PART_BYTES, size // MAX_PARTS)
                self._store.put(path, iter(chunks), chunk_size=part, max_concurrency=PARTS_IN_FLIGHT)

    def delete(self, directory: str) -> None:
        """Delete the objects below a prefix. The snapshot goes first, as in a directory."""
        names = self.list(directory)
        with _os_errors():
            for batch in ({SNAPSHOT}.intersection(names), set(names) - {SNAPSHOT}):
                if batch:
                    self._store.delete([f"{directory}/{name}" for name in sorted(batch)])


@contextlib.contextmanager
def _os_errors() -> Iterator[None]:
    try:
        yield
    except (BaseError, FileNotFoundError) as error:
        raise OSError(_describe(error)) from None


def _describe(error: Exception) -> str:
    """Return an error of obstore in one line, with the last of its causes."""
    summary, _, causes = str(error).partition("\n\nDebug source:")
    text = ": ".join([" ".join(summary.split()), *re.findall(r'(?:message|error): "(.*)"', causes)[-1:]])
    if reply := re.search(r"<Code>(.*?)</Code>.*?<Message>(.*?)</Message>", text):
        text = f"the server has replied {reply[1]}: {reply[2]}"
    return text[-MAX_ERROR_CHARACTERS:]
