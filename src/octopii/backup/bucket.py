"""An archive in object storage, through obstore. It takes the endpoint and the keys from the environment."""

import contextlib
import os
import re
import time
from collections.abc import Iterable, Iterator
from datetime import timedelta
from typing import TYPE_CHECKING, Final, cast

from obstore.exceptions import BaseError, GenericError
from obstore.store import HTTPStore, from_url

from octopii.backup.outages import Outage
from octopii.base.log_text import get_logger
from octopii.errors import ConfigError
from octopii.replica.archiving.layout import SNAPSHOT

if TYPE_CHECKING:
    from obstore.store import ClientConfig, ObjectStore, RetryConfig

logger = get_logger("octopii.node")

PART_BYTES = 8 << 20
MAX_PARTS = 9_000
PARTS_IN_FLIGHT = 2
"""A large file is uploaded in parts of at least `PART_BYTES`. S3 permits 10,000 of them."""

TIMEOUT_SECONDS = 30.0
"""Seconds without a reply after which a request fails. obstore counts them while it is still sending."""

LARGE_BYTES = 1 << 20
LARGE_TIMEOUT_SECONDS = 510.0
"""A larger upload gets this longer timeout. Both timeouts are enough for an uplink of 0.3 Mbit/s."""

RETRIES = 3
RETRY_SECONDS = 10.0
"""obstore repeats a request at once, within these seconds from its start. Our callers wait out longer outages."""

PART_RETRIES = 2400
UPLOAD_RETRY_SECONDS = 240.0
"""A part that fails would take the whole upload with it, so it is repeated for most of the five minutes that obstore
permits. obstore stops at either limit, and its shortest pause is 0.1 s.
"""

FIRST_REPLY_SECONDS = 30.0
"""Seconds for which dropped connections are an outage, if the store has never replied. Its address may be wrong."""

CHUNK_BYTES = 64 << 10
"""Bytes of a download that arrive together. A connection that breaks loses fewer than these."""

MAX_ERROR_CHARACTERS = 400

_ENDPOINTS = ("AWS_ENDPOINT_URL", "AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT")
_ADDRESS_REMEDIES: Final = {
    "s3": "check the credentials and the address, such as AWS_ENDPOINT_URL with its http:// or https://",
    "gs": "check the credentials and the address, which needs GOOGLE_ALLOW_HTTP=true if it begins with http://",
    "az": "check the credentials and the address, which needs AZURE_ALLOW_HTTP=true if it begins with http://",
}
_SIGNING_VARIABLES = ("AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY", "AWS_SESSION_TOKEN", "AWS_REGION")
_BUSY_STATUS_PREFIXES = ("408", "429", "5")

_VARIABLE_PREFIXES: Final = {"s3": "AWS_", "gs": "GOOGLE_", "az": "AZURE_"}
_CLIENT_VARIABLES = (
    "ALLOW_HTTP|ALLOW_INVALID_CERTIFICATES|CONNECT_TIMEOUT|DEFAULT_CONTENT_TYPE|HTTP1_ONLY|HTTP2_ONLY|"
    "HTTP2_KEEP_ALIVE_(INTERVAL|TIMEOUT|WHILE_IDLE)|POOL_IDLE_TIMEOUT|POOL_MAX_IDLE_PER_HOST|"
    "PROXY_(URL|CA_CERTIFICATE|EXCLUDES)|RANDOMIZE_ADDRESSES|USER_AGENT"
)
"""obstore ignores these variables once it is given any client option, such as our timeouts, so we pass them on."""


def _options_from_environment(url: str) -> "ClientConfig":
    """An invalid variable may be meant for another program, so it must not keep a node from starting."""
    prefix = _VARIABLE_PREFIXES[url.partition(":")[0]]
    options: ClientConfig = {}
    # obstore parses PROXY_CA_CERTIFICATE only beside PROXY_URL. That comes first, so the certificate gets the blame.
    for name, value in sorted(os.environ.items(), reverse=True):
        if value and re.fullmatch(f"{prefix}({_CLIENT_VARIABLES})", name):
            option = cast("ClientConfig", {name.removeprefix(prefix).lower(): value})
            try:
                HTTPStore("https://localhost", client_options=options | option)  # this only parses them
            except (BaseError, ValueError):
                logger.warning("the archive ignores %s, because obstore rejects its value: correct or remove it", name)
            else:
                options.update(option)
    return options


class BucketStore:
    """A `Store` below a prefix of a bucket. It raises `Outage` if a request is worth repeating."""

    def __init__(self, url: str) -> None:
        self.location = url
        endpoints = {name: os.environ[name] for name in _ENDPOINTS if name in os.environ and url.startswith("s3:")}
        for name, endpoint in endpoints.items():
            if re.fullmatch(r"https?://[!-~]+", endpoint) is None:
                raise ConfigError(f"{name} has to be a URL that begins with https:// or http://", field="archive")
        signing = _SIGNING_VARIABLES if url.startswith("s3:") else ()
        self._unprintable = [name for name in signing if not os.environ.get(name, "").isprintable()]
        self._options = _options_from_environment(url)
        if any(each.startswith("http://") for each in endpoints.values()):
            self._options["allow_http"] = True
        self._has_replied, self._reply_due = False, time.monotonic() + FIRST_REPLY_SECONDS
        try:
            self._store = self._create_client(TIMEOUT_SECONDS, RETRIES, RETRY_SECONDS)
            self._large_uploads = self._create_client(LARGE_TIMEOUT_SECONDS, RETRIES, UPLOAD_RETRY_SECONDS)
            self._multipart_uploads = self._create_client(LARGE_TIMEOUT_SECONDS, PART_RETRIES, UPLOAD_RETRY_SECONDS)
        except (BaseError, ValueError) as error:
            raise ConfigError(f"cannot use the archive {url}: {_describe(error)}", field="archive") from None

    def _create_client(self, timeout: float, max_retries: int, retry_seconds: float) -> "ObjectStore":
        # The usual limit on a whole request would end the download of a large snapshot.
        options: ClientConfig = {
            **self._options,
            "timeout": timedelta(days=1),
            "read_timeout": timedelta(seconds=timeout),
        }
        retries: RetryConfig = {"max_retries": max_retries, "retry_timeout": timedelta(seconds=retry_seconds)}
        return from_url(self.location, client_options=options, retry_config=retries)

    def list(self, directory: str) -> list[str]:
        """Return the names below a prefix."""
        with self._os_errors():
            found = self._store.list_with_delimiter(directory or None)
        paths = [*found["common_prefixes"], *(each["path"] for each in found["objects"])]
        return [path.rpartition("/")[2] for path in paths]

    def read(self, path: str) -> Iterator[bytes]:
        """Return the contents of an object. After an error, the iterator continues where it was."""
        position, stream = 0, None

        def next_chunk() -> bytes:
            nonlocal position, stream
            chunks, stream, chunk = stream, None, None
            if chunks is not None:
                with contextlib.suppress(BaseError):  # this reply has made progress, so ask for the rest at once
                    chunk = bytes(next(chunks, b""))
            if chunk is None:
                with self._os_errors():
                    reply = self._store.get(path, options={"range": {"offset": position}} if position else None)
                    chunk = bytes(next(chunks := reply.stream(min_chunk_size=CHUNK_BYTES), b""))
            position, stream = position + len(chunk), chunks
            return chunk

        return iter(next_chunk, b"")

    def write(self, path: str, chunks: Iterable[bytes], size: int) -> None:
        """Create an object."""
        with self._os_errors():
            if size <= PART_BYTES:
                client = self._large_uploads if size > LARGE_BYTES else self._store
                client.put(path, b"".join(chunks), use_multipart=False)
            else:
                part = max(PART_BYTES, size // MAX_PARTS)
                self._multipart_uploads.put(path, iter(chunks), chunk_size=part, max_concurrency=PARTS_IN_FLIGHT)

    def delete(self, directory: str) -> None:
        """Delete the objects below a prefix. The snapshot goes first, as in a directory."""
        names = self.list(directory)
        with self._os_errors():
            for batch in ({SNAPSHOT}.intersection(names), set(names) - {SNAPSHOT}):
                if batch:
                    self._store.delete([f"{directory}/{name}" for name in sorted(batch)])

    @contextlib.contextmanager
    def _os_errors(self) -> Iterator[None]:
        # obstore panics at such a header. As with any wrong key, the requests fail, and a node goes on serving.
        if self._unprintable:
            remedy = "remove it, for example with echo -n, and restart"
            raise OSError(f"{self._unprintable[0]} contains a newline or another control character; {remedy}")
        try:
            yield
        except (BaseError, FileNotFoundError) as error:
            status = re.search(r"status code: (\d+)", str(error))  # obstore has no attribute for it
            text, may_pass = _describe(error), isinstance(error, GenericError)
            if status is not None:
                self._has_replied = True
                may_pass = status[1].startswith(_BUSY_STATUS_PREFIXES)
            elif "BareRedirect" in str(error):  # obstore has neither a class nor a status for this reply
                may_pass = False
                text = "the server has replied with a redirect; set AWS_REGION to the region of the bucket"
            elif may_pass and not self._has_replied:
                was_dropped = re.findall(r"kind: (\w+)", str(error))[:1] in (["Request"], ["Interrupted"])
                may_pass = was_dropped and time.monotonic() < self._reply_due
                remedy = _ADDRESS_REMEDIES[self.location.partition(":")[0]]
                text = f"it has never replied ({text}); {remedy}"
            raise (Outage if may_pass else OSError)(text) from None
        self._has_replied = True


def _describe(error: Exception) -> str:
    """Return an error of obstore in one line, with the last of its causes."""
    summary, _, causes = str(error).partition("\n\nDebug source:")
    text = ": ".join([" ".join(summary.split()), *re.findall(r'(?:message|error): "(.*)"', causes)[-1:]])
    if reply := re.search(r"<Code>(.*?)</Code>.*?<Message>(.*?)</Message>", text):
        text = f"the server has replied {reply[1]}: {reply[2]}"
    elif "TimedOut" in causes:
        text += ": timed out"
    return text[-MAX_ERROR_CHARACTERS:]
