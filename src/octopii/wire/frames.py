"""How messages are framed in a stream of bytes, and how a connection begins.

A connection begins with one preface in each direction. The layout of a preface never changes, so that any two
versions can at least refuse each other with a readable message. Numbers are little-endian.

    offset  bytes  preface
    0       8      magic: 93 4f 63 74 6f 70 69 0a (never the start of a TLS record, of HTTP or of text)
    8       2      oldest supported protocol version
    10      2      newest supported protocol version
    12      2      status: 0 continue, 1 no common version, 2 refused for the reason in the text
    14      2      length of the text in bytes, at most 512
    16      ...    text, UTF-8, for people

The connection uses the highest version that both sides support. After the prefaces, each side sends frames:

    offset  bytes  frame
    0       4      length of the payload in bytes, at most the reader's `max_frame_bytes`
    4       1      type of the payload (`FrameType`)
    5       8      XXH3-64 of the payload, seeded with length | type << 32, so that it covers the whole header
    13      ...    payload

The checksum protects against faulty memory, drivers and network devices. It does not protect against attackers; use TLS
for that. Any other input raises a `WireError` and ends the connection, because the start of the next frame is unknown
after corruption.
"""

import enum
import struct
import sys

import msgspec
import xxhash

from octopii.errors import OctopiiError

Buffer = bytes | bytearray | memoryview

MAGIC = b"\x93Octopi\n"
OLDEST_VERSION = 1
"""Oldest protocol version that this program supports."""
NEWEST_VERSION = 1
"""Newest protocol version that this program supports."""

MAX_PREFACE_TEXT_BYTES = 512
"""Maximum bytes of a preface's text. The preface is read before anything is known about the sender."""

MAX_HANDSHAKE_FRAME_BYTES = 4096
"""Maximum bytes of a frame before the peer is admitted, so that unknown peers cannot fill a node's memory."""

DEFAULT_MAX_FRAME_BYTES = 16 << 20
"""Maximum bytes of a payload after the handshake, unless configured otherwise."""

HEADER_BYTES = 13

_PREFACE = struct.Struct("<8sHHHH")
_HEADER = struct.Struct("<IBQ")
_MAX_LENGTH = 2**32 - 1
_checksum = xxhash.xxh3_64_intdigest


class WireError(OctopiiError):
    """The peer violated the protocol. The connection has to be closed."""


class NotOctopii(WireError):
    """The peer does not speak the Octopii protocol."""


class UnsupportedVersion(WireError):
    """No protocol version is supported by both sides. `theirs` and `ours` are (oldest, newest)."""

    def __init__(self, message: str, *, theirs: tuple[int, int], ours: tuple[int, int]) -> None:
        super().__init__(message)
        self.theirs = theirs
        self.ours = ours


class PrefaceRefused(WireError):
    """The peer refused the connection in its preface."""


class FrameTooLarge(WireError):
    """A frame or payload has more bytes than allowed."""

    def __init__(self, message: str, *, size: int, limit: int) -> None:
        super().__init__(message)
        self.size = size
        self.limit = limit


class CorruptFrame(WireError):
    """The checksum of a frame is wrong."""


class MalformedMessage(WireError):
    """A payload cannot be decoded."""


class UnexpectedMessage(WireError):
    """A valid message that is not allowed in the current state of the connection."""


class FrameType(enum.IntEnum):
    """The type of a payload. Any other number raises `UnexpectedMessage` when the frame is complete."""

    HELLO = 1
    WELCOME = 2
    REFUSAL = 3
    RAFT = 4
    PEER = 5
    SNAPSHOT_CHUNK = 6
    REQUEST = 7
    REPLY = 8
    ALIVE = 9
    EXPIRY = 10
    """From a client with TLS: the end of the certificate in its file if the renewal is overdue, and 0 once it is not.
    It is in seconds since 1970, as 8 bytes. The node cannot tell by itself, because a connection keeps its certificate.
    """


# --- frames -----------------------------------------------------------------------------------------------------------


def encode_frame(frame_type: int, payload: Buffer) -> bytes:
    """Encode a payload as a frame. Raises `FrameTooLarge` from 4 GiB on."""
    length = len(payload)
    if length > _MAX_LENGTH:
        raise FrameTooLarge(f"a payload of {length} bytes is too large for a frame", size=length, limit=_MAX_LENGTH)
    return _HEADER.pack(length, frame_type, _checksum(payload, length | frame_type << 32)) + payload


def encode_frame_parts(frame_type: int, *parts: Buffer) -> list[Buffer]:
    """Encode a frame without copying its payload: return the header, followed by `parts`."""
    length = sum(map(len, parts))
    if length > _MAX_LENGTH:
        raise FrameTooLarge(f"a payload of {length} bytes is too large for a frame", size=length, limit=_MAX_LENGTH)
    state = xxhash.xxh3_64(seed=length | frame_type << 32)
    for part in parts:
        state.update(part)
    return [_HEADER.pack(length, frame_type, state.intdigest()), *parts]


class FrameDecoder:
    """Splits a stream of bytes into frames.

    It buffers at most one incomplete frame: `max_frame_bytes`, plus the data of one `feed`. It allocates memory as data
    arrives, not according to the length in a header. `max_frame_bytes` may be raised between two calls, once the peer
    has been admitted.
    """

    __slots__ = ("_broken", "_buffer", "_needed", "max_frame_bytes")

    def __init__(self, max_frame_bytes: int = DEFAULT_MAX_FRAME_BYTES) -> None:
        self.max_frame_bytes: int = max_frame_bytes
        self._buffer = bytearray()
        self._needed = HEADER_BYTES
        self._broken: WireError | None = None

    @property
    def buffered_bytes(self) -> int:
        """Bytes of the incomplete frame that have arrived."""
        return len(self._buffer)

    def discard(self) -> None:
        """Free the incomplete frame of a connection that has ended."""
        self._buffer = bytearray()

    def feed(self, data: bytes, *, maximum: int = sys.maxsize) -> list[tuple[int, memoryview]]:
        """Add received data, and return (type, payload) for each complete frame.

        At most `maximum` frames are returned. The next call returns the others, and may have no data. Payloads are
        read-only views of `data`, which has to be `bytes`, or of a separate buffer.

        Raises `FrameTooLarge` and `CorruptFrame`. Complete frames before the error in the same `data` are lost. All
        later calls raise the same error again.
        """
        if self._broken is not None:
            raise self._broken
        buffer = self._buffer
        if not buffer:
            if len(data) >= HEADER_BYTES and maximum:  # usually the data is exactly one frame
                length, frame_type, checksum = _HEADER.unpack_from(data)
                if len(data) - HEADER_BYTES == length <= self.max_frame_bytes:
                    payload = memoryview(data)[HEADER_BYTES:]
                    if _checksum(payload, length | frame_type << 32) == checksum:
                        return [(frame_type, payload)]
            return self._cut(data, maximum)
        buffer += data
        if len(buffer) < self._needed:
            return []
        self._buffer = bytearray()
        return self._cut(buffer, maximum)

    def _cut(self, data: Buffer, maximum: int) -> list[tuple[int, memoryview]]:
        frames: list[tuple[int, memoryview]] = []
        view = memoryview(data).toreadonly()
        at, end = 0, len(view)
        needed = HEADER_BYTES
        while end - at >= HEADER_BYTES and len(frames) < maximum:
            length, frame_type, checksum = _HEADER.unpack_from(view, at)
            if length > self.max_frame_bytes:
                raise self._fail(
                    FrameTooLarge(
                        f"a frame has {length} bytes, more than the allowed {self.max_frame_bytes}",
                        size=length,
                        limit=self.max_frame_bytes,
                    )
                )
            start = at + HEADER_BYTES
            if end - start < length:
                needed = HEADER_BYTES + length
                break
            at = start + length
            payload = view[start:at]
            if _checksum(payload, length | frame_type << 32) != checksum:
                raise self._fail(CorruptFrame(f"wrong checksum in a frame of type {frame_type} with {length} bytes"))
            frames.append((frame_type, payload))
        self._needed = needed
        if at < end:
            self._buffer += view[at:]
        return frames

    def _fail(self, error: WireError) -> WireError:
        self._broken = error
        self._buffer = bytearray()
        return error


# --- prefaces --------------------------------------------------------------------------------------------------------


class PrefaceStatus(enum.IntEnum):
    """Whether the sender of a preface continues the connection."""

    CONTINUE = 0
    NO_COMMON_VERSION = 1
    REFUSED = 2


TLS_HANDSHAKE = b"\x16\x03"
"""First bytes of a TLS connection (RFC 8446, section 5.1)."""


class Preface(msgspec.Struct, frozen=True, gc=False):
    """The preface that one side sent."""

    oldest: int = OLDEST_VERSION
    newest: int = NEWEST_VERSION
    status: int = PrefaceStatus.CONTINUE
    text: str = ""


def encode_preface(preface: Preface) -> bytes:
    """Encode a preface. A text that is too long is cut."""
    text = preface.text.encode("utf-8", "replace")[:MAX_PREFACE_TEXT_BYTES]
    return _PREFACE.pack(MAGIC, preface.oldest, preface.newest, preface.status, len(text)) + text


def decode_preface(data: Buffer) -> tuple[Preface, int] | None:
    """Decode a preface at the start of `data`. Return it with its length in bytes, or None if it is incomplete.

    Raises `NotOctopii` at the first byte that differs from the magic, and `MalformedMessage` for a text that is too
    long or an invalid version range.
    """
    begin = bytes(data[: len(MAGIC)])
    if begin != MAGIC[: len(begin)]:
        if begin.startswith(TLS_HANDSHAKE):
            raise NotOctopii(
                "the peer uses TLS, and this side does not: set the three TLS files on all nodes and clients"
            )
        raise NotOctopii(f"the connection began with {begin!r}, which is not the Octopii protocol")
    if len(data) < _PREFACE.size:
        return None
    _, oldest, newest, status, length = _PREFACE.unpack_from(data)
    if length > MAX_PREFACE_TEXT_BYTES or oldest > newest:
        raise MalformedMessage(f"preface: versions {oldest} to {newest}, a text of {length} bytes")
    end = _PREFACE.size + length
    if len(data) < end:
        return None
    text = bytes(data[_PREFACE.size : end]).decode("utf-8", "replace")
    return Preface(oldest=oldest, newest=newest, status=status, text=text), end


def common_version(theirs: Preface, *, oldest: int = OLDEST_VERSION, newest: int = NEWEST_VERSION) -> int:
    """The protocol version to use.

    Raises `UnsupportedVersion` if there is no common one, and `PrefaceRefused` if the peer has refused the connection.
    """
    version = min(newest, theirs.newest)
    if theirs.status == PrefaceStatus.NO_COMMON_VERSION or version < max(oldest, theirs.oldest):
        raise UnsupportedVersion(
            f"the peer supports protocol versions {theirs.oldest} to {theirs.newest}, this node {oldest} to {newest}; "
            "upgrade the older one",
            theirs=(theirs.oldest, theirs.newest),
            ours=(oldest, newest),
        )
    if theirs.status != PrefaceStatus.CONTINUE:
        raise PrefaceRefused(theirs.text or f"refused with status {theirs.status}")
    return version
