"""A library that refuses a command's input with an `OSError` stops no replica of a transactional class."""

import bz2
import copy
import ctypes
import email.utils
import errno
import gettext
import gzip
import importlib
import io
import shutil
import smtplib
import socket
import ssl
import tarfile
import time
import urllib.error
import zipfile
from datetime import UTC, date, datetime
from functools import partial
from typing import Annotated
from zoneinfo import ZoneInfo

import msgspec
import pytest

from octopii import CommandError, TypedStateMachine, command
from octopii.machines import IncrementalStateMachine
from octopii.state_machine import ClockDriver, SnapshotChunks
from octopii.typed.local_errors import is_local_error
from octopii.typed.transactional import class_key
from octopii.version import INPUT_ERRORS_VERSION

NANOSECONDS = 1.8e18
NO_CERTIFICATE = "-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n"


def load_certificate(data):
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).load_verify_locations(cadata=data)


def unzip_corrupt_member():
    file = io.BytesIO()
    with zipfile.ZipFile(file, "w", zipfile.ZIP_BZIP2) as archive:
        archive.writestr("name", b"text")
    zipfile.ZipFile(io.BytesIO(file.getvalue().replace(b"BZh", b"xxx"))).read("name")


def shake_hands_with_no_tls():
    incoming = ssl.MemoryBIO()
    incoming.write(b"HTTP/1.1 400 Bad Request\r\n")
    ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).wrap_bio(incoming, ssl.MemoryBIO(), server_hostname="a").do_handshake()


def raise_in_library(error, module="imaging"):
    names = {"__name__": module, "error": copy.copy(error)}
    exec(compile("raise error", f"/lib/site-packages/{module}.py", "exec"), names)


def raise_own(error):
    raise copy.copy(error)  # the same object would keep the traceback of an earlier test


def after(first, second, caught=OSError):
    try:
        first()
    except caught:
        second()


def unzip_text():
    gzip.decompress(b"text")


def package(name):
    return importlib.import_module(name)


def answer_with_503():
    response = package("requests").Response()
    response.status_code = 503
    response.raise_for_status()


OS_ERRORS = {
    "datetime": partial(datetime.fromtimestamp, NANOSECONDS, UTC),
    "local datetime": partial(datetime.fromtimestamp, -NANOSECONDS),
    "date": partial(date.fromtimestamp, NANOSECONDS),
    "gmtime": partial(time.gmtime, NANOSECONDS),
    "date of a mail": partial(email.utils.formatdate, NANOSECONDS),
    "gzip": unzip_text,
    "bz2": partial(bz2.decompress, b"text"),
    "zip": unzip_corrupt_member,
    "IPv4": partial(socket.inet_aton, "host"),
    "IPv6": partial(socket.inet_pton, socket.AF_INET6, "::g"),
    "packed address": partial(socket.inet_ntoa, b"1"),
    "service": partial(socket.getservbyname, "no such service"),
    "PEM": partial(load_certificate, NO_CERTIFICATE),
    "no PEM": partial(load_certificate, "text"),
    "DER": partial(load_certificate, b"\x30\x03abc"),
    "ciphers": lambda: ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT).set_ciphers("none of them"),
    "catalogue": lambda: gettext.GNUTranslations(io.BytesIO(b"text")),
    "kind of archive": partial(shutil.unpack_archive, "upload.text"),
    "image": partial(raise_in_library, OSError("image file is truncated")),
    "shared library": partial(ctypes.CDLL, "libno-such-library.so"),
    "refused after gzip": partial(after, unzip_text, partial(raise_own, PermissionError("no archive"))),
    "gzip after a zone": partial(after, partial(ZoneInfo, "Mars"), unzip_text, KeyError),
    "refused after a zone": partial(after, partial(ZoneInfo, "Mars"), partial(raise_own, PermissionError()), KeyError),
}
"""Each of these raises an `OSError` on every Python."""

OTHER_INPUTS = {
    **{f"zone {name[:12]}": partial(ZoneInfo, name) for name in ("Europe", "UTC/x", "a" * 300, "Mars", "zone.tab")},
    "tar": lambda: tarfile.open(fileobj=io.BytesIO(b"\x1f\x8btext")),  # noqa: SIM115  (it raises)
    "year": partial(datetime.fromtimestamp, NANOSECONDS / 1000),
}
"""The class of these errors depends on the version of Python, and on whether `tzdata` is installed."""

FAULTS = {
    "missing file": partial(gzip.open, "/nowhere/at/all.gz"),
    "disk": partial(raise_in_library, OSError(errno.EIO, "disk")),
    "file without an errno": partial(raise_in_library, FileNotFoundError("no such file")),
    "copied tree": partial(raise_in_library, shutil.Error([("a", "b", "[Errno 28] No space left on device")])),
    "connection": partial(raise_in_library, ConnectionResetError("closed")),
    "timeout": partial(raise_in_library, type("ReadTimeout", (OSError,), {})()),
    "name": partial(raise_in_library, socket.gaierror(socket.EAI_AGAIN, "temporary failure")),
    "TLS": shake_hands_with_no_tls,
    "TLS closed": partial(raise_in_library, ssl.SSLEOFError(8, "closed")),
    "URL": partial(raise_in_library, urllib.error.URLError("bad gateway")),
    "mail": partial(raise_in_library, smtplib.SMTPServerDisconnected()),
    "octopii": partial(raise_in_library, OSError("own"), "octopii.sql"),
    "own errno": partial(raise_own, OSError(errno.EOVERFLOW, "too large")),
    "gzip after a missing file": partial(after, partial(gzip.open, "/nowhere/at/all.gz"), unzip_text),
    "gzip after a wrapped fault": partial(
        after, partial(after, shake_hands_with_no_tls, partial(raise_in_library, RuntimeError())), unzip_text, Exception
    ),
}

PACKAGES = {
    "requests": lambda: package("requests").Request("GET", "no url").prepare(),
    "jinja2": lambda: package("jinja2").Environment(loader=package("jinja2").DictLoader({})).get_template("x"),
    "pandas": lambda: package("pandas").read_csv(io.BytesIO(b"a,b"), compression="gzip"),
}

CALLS = OS_ERRORS | OTHER_INPUTS | FAULTS | PACKAGES | {"503": answer_with_503}


class Plain(TypedStateMachine):
    tries: list[str]

    @command
    def parse(self, name: str) -> None:
        self.tries.append(name)
        CALLS[name]()

    @command
    def sort_addresses(self, addresses: list[str]) -> None:
        self.tries = addresses
        self.tries.sort(key=socket.inet_aton)


class Parser(Plain, transactional=True):
    def compact(self):
        self.tries.append("compact")
        unzip_text()


def error_of(call, *arguments):
    with pytest.raises(Exception) as caught:
        call(*arguments)
    return caught.value


def parse(state_machine, name):
    return error_of(state_machine.apply, Plain.parse.encode(name))


@pytest.mark.parametrize("name", [*OS_ERRORS, *OTHER_INPUTS])
def test_bad_input_is_a_result(name):
    """The command is undone."""
    parser = Parser()
    error = parse(parser, name)
    assert isinstance(error, OSError) or name in OTHER_INPUTS
    assert not is_local_error(error)
    assert parser.tries == []


@pytest.mark.parametrize("name", FAULTS)
def test_fault_of_the_host_or_the_network_stays_local(name):
    """Another member may run the command without it."""
    assert is_local_error(parse(Parser(), name))


@pytest.mark.integration
@pytest.mark.parametrize("name", [*PACKAGES, "503"])
def test_error_of_a_package_is_local_only_if_a_server_has_failed(name):
    """All these packages derive their errors from `OSError`."""
    pytest.importorskip("requests" if name == "503" else name)
    error = parse(Parser(), name)
    assert isinstance(error, OSError)
    assert is_local_error(error) is (name == "503")


def test_bad_input_in_a_callback_of_a_container_is_a_result():
    """The innermost Python code is then Octopii's own."""
    error = error_of(Parser().apply, Parser.sort_addresses.encode(["10.0.0.1", "host"]))
    assert isinstance(error, OSError)
    assert not is_local_error(error)


def test_bad_input_in_compact_is_a_result():
    """A command may have stored the value long before."""
    assert not is_local_error(error_of(Parser().compact))


def test_bad_input_stays_local_without_transactions():
    """Such a command cannot be undone."""
    assert is_local_error(parse(Plain(), "gzip"))


@pytest.mark.parametrize("name", ["gzip", "refused after gzip", "refused after a zone"])
def test_bad_input_stays_local_under_an_earlier_cluster_version(name):
    """An older member halts at the same entry."""
    parser = Parser()
    ClockDriver(parser).set_cluster_version(INPUT_ERRORS_VERSION - 1, {class_key(Parser): True})
    assert is_local_error(parse(parser, name))


def test_incremental_snapshot_replays_bad_input():
    """It was a result the first time, so it does not fail the restore."""
    first = IncrementalStateMachine(Parser)
    first.snapshot()
    parse(first, "gzip")
    second = IncrementalStateMachine(Parser)
    second.restore(memoryview(b"".join(SnapshotChunks(first.snapshot()))))
    assert second.inner.tries == []


def test_constraint_keeps_a_huge_count_from_running():
    """That also holds for a caller whose class lacks the constraint."""

    class Unbounded(TypedStateMachine):
        @command
        def issue(self, count: int) -> None: ...

    class Tickets(TypedStateMachine, transactional=True):
        owners: list[str]

        @command
        def issue(self, count: Annotated[int, msgspec.Meta(le=1000)]) -> None:
            self.owners.extend(["ann"] * count)

    with pytest.raises(TypeError, match="<= 1000"):
        Tickets.issue.encode(10**15)
    with pytest.raises(CommandError, match="count"):
        Tickets().apply(Unbounded.issue.encode(10**15))
