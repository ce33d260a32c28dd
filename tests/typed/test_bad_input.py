"""A library that refuses a command's input with an `OSError` stops no replica of a transactional class."""

import argparse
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
import sys
import tarfile
import time
import urllib.error
import zipfile
from datetime import UTC, date, datetime
from functools import partial
from pathlib import Path
from typing import Annotated
from zoneinfo import ZoneInfo

import msgspec
import pytest

from octopii import CommandError, StateMachine, TypedStateMachine, command
from octopii.machines import CompositeStateMachine, IncrementalStateMachine
from octopii.state_machine import ClockDriver, SnapshotChunks
from octopii.testing import check_determinism
from octopii.typed.local_errors import is_local_error
from octopii.typed.transactional import class_key
from octopii.version import ARGPARSE_VERSION, HOST_FAULTS_VERSION, INPUT_ERRORS_VERSION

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


class HelpfulParser(argparse.ArgumentParser):
    def error(self, message):
        self.print_help()
        sys.exit(2)


def parse_line(line, convert=int, cls=argparse.ArgumentParser):
    parser = cls(prog="book")
    parser.add_argument("--hours", type=convert)
    parser.parse_args(line.split())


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

MISSING_ON_A_HOST = {
    "ctypes": partial(ctypes.CDLL, "libno-such-library.so"),
    "cffi": lambda: package("cffi").FFI().dlopen("libno-such-library.so"),
    "directory for a file": Path(__file__).parent.read_text,
    "file for a directory": Path(__file__, "rates").read_text,
    "own error after ctypes": partial(
        after, partial(ctypes.CDLL, "libno-such-library.so"), partial(raise_own, OSError("found no library"))
    ),
}
"""Under cluster version 8, these count as bad input."""

BAD_LINES = {
    "bad value": partial(parse_line, "--hours two"),
    "unknown option": partial(parse_line, "--days 2"),
    "help": partial(parse_line, "--help"),
    "parser with its own exit": partial(parse_line, "--hours two", cls=HelpfulParser),
    "refused after argparse": partial(
        after, partial(parse_line, "--hours two"), partial(raise_own, PermissionError()), SystemExit
    ),
}

OTHER_EXITS = {
    "own exit": partial(sys.exit, "install the fonts"),
    "exit of a library": partial(raise_in_library, SystemExit(1)),
    "exit beside a parser": partial(lambda parser: sys.exit("install the fonts"), argparse.ArgumentParser()),
    "exit of a converter": partial(parse_line, "--hours 2", convert=lambda text: sys.exit("install the fonts")),
    "parser reports a missing file": partial(
        after, partial(open, "/nowhere/at/all"), partial(argparse.ArgumentParser().error, "no rates")
    ),
}

PACKAGES = {
    "requests": lambda: package("requests").Request("GET", "no url").prepare(),
    "jinja2": lambda: package("jinja2").Environment(loader=package("jinja2").DictLoader({})).get_template("x"),
    "pandas": lambda: package("pandas").read_csv(io.BytesIO(b"a,b"), compression="gzip"),
}

CALLS = (
    OS_ERRORS
    | OTHER_INPUTS
    | FAULTS
    | MISSING_ON_A_HOST
    | BAD_LINES
    | OTHER_EXITS
    | PACKAGES
    | {"503": answer_with_503}
)


class Plain(TypedStateMachine, transactional=False):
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


class Lines(Plain, transactional=True): ...


class LineParser(Lines):
    def compact(self):
        parse_line("--hours two")


class Tidy(TypedStateMachine, transactional=True):
    compactions: int = 0

    def compact(self):
        self.compactions += 1


class Wrapper(StateMachine):
    """Hides its typed class, for which an incremental snapshot would take a new base instead of storing commands."""

    def __init__(self):
        self.parser = Parser()
        self.calls = 0

    def apply(self, command):
        self.calls += 1
        return self.parser.apply(command)

    def snapshot(self):
        return b""

    def restore(self, data):
        pass


def parser_at(cluster_version):
    parser = Parser()
    ClockDriver(parser).set_cluster_version(cluster_version, {class_key(Parser): True})
    return parser


def error_of(call, *arguments):
    with pytest.raises((Exception, SystemExit)) as caught:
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


@pytest.mark.parametrize("name", [*FAULTS, *MISSING_ON_A_HOST])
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


@pytest.mark.parametrize("name", ["gzip", "bad value"])
def test_bad_input_stays_local_without_transactions(name):
    """Such a command cannot be undone."""
    assert is_local_error(parse(Plain(), name))


@pytest.mark.parametrize("name", ["gzip", "refused after gzip", "refused after a zone"])
def test_bad_input_stays_local_under_an_earlier_cluster_version(name):
    """An older member halts at the same entry."""
    assert is_local_error(parse(parser_at(INPUT_ERRORS_VERSION - 1), name))


@pytest.mark.parametrize("name", MISSING_ON_A_HOST)
def test_missing_library_or_mount_stays_a_result_under_an_earlier_cluster_version(name):
    """The entry has to replay as it ran."""
    assert not is_local_error(parse(parser_at(HOST_FAULTS_VERSION - 1), name))


@pytest.mark.parametrize("name", BAD_LINES)
def test_exit_of_argparse_is_a_result(name):
    """The command is undone."""
    parser = Parser()
    assert not is_local_error(parse(parser, name))
    assert parser.tries == []


@pytest.mark.parametrize("name", OTHER_EXITS)
def test_other_exit_stays_local(name):
    """Programs call `sys.exit` when their host lacks something."""
    error = parse(Parser(), name)
    assert isinstance(error, SystemExit)
    assert is_local_error(error)


@pytest.mark.parametrize("name", BAD_LINES)
def test_exit_of_argparse_stays_local_under_an_earlier_cluster_version(name):
    """An older member halts at the same entry."""
    assert is_local_error(parse(parser_at(ARGPARSE_VERSION - 1), name))


def test_exit_of_argparse_in_one_part_lets_the_others_compact():
    """It is the same as any other exception that is a result."""
    composite = CompositeStateMachine({"first": LineParser, "second": Tidy})
    assert isinstance(error_of(composite.compact), SystemExit)
    assert composite["second"].compactions == 1


def test_exit_of_argparse_is_an_outcome_for_the_check_of_determinism():
    """It does not end the process that runs the check."""
    check_determinism(Lines, [Lines.parse.encode("bad value")], other_processes=False)


@pytest.mark.parametrize("name", ["gzip", "bad value"])
def test_incremental_snapshot_replays_bad_input(name):
    """It was a result the first time, so it does not fail the restore."""
    first = IncrementalStateMachine(Wrapper)
    first.snapshot()
    parse(first, name)
    second = IncrementalStateMachine(Wrapper)
    second.restore(memoryview(b"".join(SnapshotChunks(first.snapshot()))))
    assert second.inner.calls == 1
    assert second.inner.parser.tries == []


def test_constraint_keeps_a_huge_count_from_running():
    """That also holds for a caller whose class lacks the constraint."""

    class Unbounded(TypedStateMachine, transactional=False):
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
