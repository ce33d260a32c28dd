"""Reads certificates and keys as people save them, and gives them to OpenSSL in the one form that it reads whole.

OpenSSL skips a block that is indented, that follows a byte order mark, or that begins on the last line of the previous
one. It takes no DER, wants the holder's certificate first, and asks the terminal for the password of a key.
"""

import base64
import binascii
import os
import re
import ssl
import tempfile
from collections.abc import Iterable, Iterator
from contextlib import contextmanager, suppress
from datetime import datetime
from typing import NamedTuple

from octopii.base.text import decode_text

MAX_FILE_BYTES = 16 << 20
"""Maximum bytes of a file. All public authorities together take 0.2 MiB, and a revoked certificate about 50 bytes."""

_BEGIN = "-----BEGIN "
# Python 3.11.2 needs `(?!)`, which never matches, to give back the `-` of the END line.
_BLOCK = re.compile(r"-----BEGIN ([A-Z0-9 #]+)-----((?:[^-]++|-(?!----)|(?!))*+)-----END \1-----")
_LINE_CHARACTERS = 64
# A UTCTime or a GeneralizedTime in DER, in the only forms that RFC 5280 allows.
_TIME = re.compile(rb"(?:\x17\x0d|\x18\x0f)(\d{12,14})Z")


class Block(NamedTuple):
    """One part of a PEM file: its label, such as "CERTIFICATE", and its content."""

    label: str
    der: bytes

    def encode(self) -> bytes:
        """Return the block in the strict form of RFC 7468."""
        text = base64.b64encode(self.der).decode()
        lines = [text[start : start + _LINE_CHARACTERS] for start in range(0, len(text), _LINE_CHARACTERS)]
        return "\n".join([f"{_BEGIN}{self.label}-----", *lines, f"-----END {self.label}-----", ""]).encode()


class PemFile:
    """The content of a file with certificates, revocation lists or a key. Raises `OSError` or `ValueError`."""

    def __init__(self, path: str) -> None:
        self._path = path
        self._data = read_limited(path)
        self._blocks = parse(self._data)

    def certificates(self) -> list[Block]:
        """Return the certificates; raises `ValueError` if there is none."""
        return self._select("CERTIFICATE", "certificate")

    def revocation_lists(self) -> list[Block]:
        """Return the revocation lists."""
        return [block for block in self._blocks if block.label == "X509 CRL"]

    def key(self) -> Block:
        """Return the private key; raises `ValueError` if there is none, or if it has a password."""
        key = self._select("PRIVATE KEY", "private key")[0]
        if key.label.startswith("ENCRYPTED"):
            raise ValueError("the key has a password; remove it with: openssl pkey -in FILE -out NEW")
        return key

    def _select(self, suffix: str, what: str) -> list[Block]:
        if found := [block for block in self._blocks if block.label.endswith(suffix)]:
            return found
        labels = sorted({block.label for block in self._blocks})
        if "PKCS7" in labels:
            raise ValueError("it is PKCS #7; convert it with: openssl pkcs7 -print_certs -in FILE -out NEW")
        raise ValueError(f"it has no {what}, only: {', '.join(labels)}; check which file belongs to which option")

    @contextmanager
    def path_with(self, blocks: Iterable[Block]) -> Iterator[str]:
        """Give the path of a file that has these blocks in the strict form: this file, or else a private copy."""
        wanted = b"".join(block.encode() for block in blocks)
        is_strict = self._data.replace(b"\r\n", b"\n").strip() == wanted.strip()
        if is_strict and os.path.isfile(self._path):  # a pipe can be read only once
            yield self._path
        elif hasattr(os, "memfd_create") and os.path.isdir("/proc/self/fd"):  # needs no disk that can be written
            with open(os.memfd_create("octopii-tls"), "wb") as file:
                file.write(wanted)
                file.flush()
                yield f"/proc/self/fd/{file.fileno()}"
        else:
            with tempfile.TemporaryDirectory() as directory:
                with open(os.path.join(directory, "copy.pem"), "wb") as file:
                    file.write(wanted)
                yield file.name


def read_limited(path: str | os.PathLike[str]) -> bytes:
    """Return the content of a file. Raises `OSError`, or `ValueError` if it is too large."""
    with open(path, "rb") as file:
        data = file.read(MAX_FILE_BYTES + 1)
    if len(data) > MAX_FILE_BYTES:
        raise ValueError(f"it has more than {MAX_FILE_BYTES >> 20} MiB; check the path")
    return data


def parse(data: bytes) -> list[Block]:
    """Return the blocks of PEM, of DER, or of either in Base64, as in a secret of Kubernetes. Raises `ValueError`."""
    # Undecodable bytes are no error here: the file may be DER, or have comments in Latin-1 between its blocks.
    text = decode_text(data)
    if _BEGIN not in text:
        with suppress(ValueError):
            data = _decode_base64(text)
            text = decode_text(data)
    if _BEGIN not in text:
        return [Block(_label_from_der(data), data)]
    found = _BLOCK.findall(text)
    if len(found) != text.count(_BEGIN):
        raise ValueError("a BEGIN line has no END line; copy the file again")
    try:
        return [
            Block(f"ENCRYPTED {label}", b"") if "Proc-Type:" in body else Block(label, _decode_base64(body))
            for label, body in found
        ]
    except ValueError:
        raise ValueError("the text between BEGIN and END is not Base64; copy the file again") from None


def read_lifetime(certificate: bytes) -> list[int]:
    """Return the start and the end of a certificate (DER), in seconds since 1970. Raises `ValueError`.

    They are its first two times. `ssl` tells only those of a peer, and `cryptography` would slow every client's start.
    """
    start, end, *_ = _TIME.findall(certificate)
    return [_decode_time(start.decode()), _decode_time(end.decode())]


def _decode_time(digits: str) -> int:
    if len(digits) == 12:  # a year with two digits is one of 1950 to 2049
        digits = ("19" if digits >= "50" else "20") + digits
    return int(datetime.fromisoformat(f"{digits[:8]}T{digits[8:]}Z").timestamp())


def _decode_base64(text: str) -> bytes:
    """Ignore white space, and the escaped line breaks of a value that was copied from JSON."""
    return binascii.a2b_base64(re.sub(r"\s|\\[rn]", "", text), strict_mode=True)


def _label_from_der(data: bytes) -> str:
    """Tell the formats apart by the first values in their outer SEQUENCE."""
    if not data.strip():
        raise ValueError("it is empty")
    if len(data) > 2 and data[0] == 0x30:
        inner = data[2 + (data[1] & 0x7F if data[1] & 0x80 else 0) :]
        keys = {b"\x02\x01\x00\x30": "", b"\x02\x01\x00\x02": "RSA ", b"\x02\x01\x01\x04": "EC "}
        if inner[:4] in keys:
            return keys[inner[:4]] + "PRIVATE KEY"
        if inner.startswith(b"\x02\x01\x03"):
            raise ValueError("it is PKCS #12; convert it with: openssl pkcs12 -nodes -in FILE -out NEW")
        if inner.startswith(b"\x06"):
            raise ValueError("it is PKCS #7; convert it with: openssl pkcs7 -inform der -print_certs -in FILE -out NEW")
        with suppress(ssl.SSLError):
            ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=data)
            return "CERTIFICATE"
    raise ValueError("it is neither PEM, nor a certificate or a key without a password in DER; check the path")
