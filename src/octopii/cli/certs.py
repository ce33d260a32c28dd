"""`octopii certs`: a certificate authority for a cluster, and the certificates of its nodes and clients.

All files are in one directory: `ca.pem` with the revocation list, `ca.key`, and NAME.pem and NAME.key for each holder.
"""

import datetime
import errno
import os
from collections.abc import Iterable, Iterator
from contextlib import ExitStack, contextmanager, suppress
from pathlib import Path
from typing import Annotated, Final, Literal

import typer
from rich.table import Table

from octopii.cli.cleanup import unfinished_file
from octopii.cli.common import JsonOption, fail, parse_path, print_json, table_console
from octopii.cli.exit_codes import EXIT_USAGE
from octopii.cli.terminal import escape_controls, print_text
from octopii.net.pem import PemFile, read_limited
from octopii.net.tls import AUTHORITY_DAYS, CERTIFICATE_DAYS
from octopii.wire.access import (
    CertificateFields,
    ClientRole,
    is_client_certificate_name,
    is_node_certificate_name,
    role_from_units,
)

certs: Final = typer.Typer(
    help="Create, renew and revoke the certificates that TLS needs.",
    no_args_is_help=True,
    add_completion=False,
    rich_markup_mode=None,
)

REPLACED = "replaced"
"""Subdirectory for certificates that were renewed or revoked."""

_MAX_NAME_BYTES = 64  # the limit of a common name in RFC 5280

_NO_ROOM = (errno.ENOSPC, errno.EDQUOT, errno.EFBIG)

_TOO_MANY_DAYS = "--days is too large: a certificate has to end before the year 10000"

DirectoryOption = Annotated[
    Path, typer.Option("--dir", metavar="DIR", parser=parse_path, help="Directory of the certificate files.")
]
DaysOption = Annotated[int, typer.Option(metavar="DAYS", min=1, help="Validity in days.")]
NameArgument = Annotated[
    str, typer.Argument(metavar="NAME", help='"node-<id>" for a node, "client-<name>" for a client.')
]
NamesArgument = Annotated[list[str], typer.Argument(metavar="NAME...", help="Whose certificates.")]


@contextmanager
def _writing(path: Path) -> Iterator[None]:
    """Convert an error of the operating system to one line about `path`, and exit."""
    try:
        yield
    except FileExistsError:
        fail(f"{path} already exists; remove it first if you want to replace it", EXIT_USAGE)
    except OSError as error:
        cause = f"cannot write {path}: {error.strerror}"
        if error.errno in _NO_ROOM:
            fail(f"out of disk space; free some, and repeat the command: {cause}", EXIT_USAGE)
        fail(f"{cause}; correct that and repeat the command, or choose another --dir", EXIT_USAGE)


@contextmanager
def _new_file(path: Path, data: bytes, *, secret: bool) -> Iterator[None]:
    """Write a new file, and delete it if that or the block fails. Only its owner can read a secret file."""
    # This is outside of `try`: if it fails, a file of that name is not ours to delete.
    descriptor = os.open(path, os.O_WRONLY | os.O_CREAT | os.O_EXCL, 0o600 if secret else 0o644)
    try:
        with os.fdopen(descriptor, "wb") as file:
            file.write(data)
            file.flush()
            os.fsync(file.fileno())
        yield
    except BaseException:
        path.unlink()
        raise


@contextmanager
def _directory(path: Path) -> Iterator[None]:
    """Create a directory and its parents if they are missing. If the block fails, delete those that are still empty."""
    missing = [each for each in (path, *path.parents) if not os.path.lexists(each)]
    try:
        with _writing(path):
            if os.path.lexists(path) and not path.is_dir():
                fail(f"{path} is not a directory; move it away, or choose another --dir", EXIT_USAGE)
            path.mkdir(parents=True, exist_ok=True)
        yield
    except BaseException:
        for each in missing:
            with suppress(OSError):
                each.rmdir()
        raise


@contextmanager
def _replacement(path: Path, data: bytes) -> Iterator[None]:
    """Write a public file under another name, and rename it unless the block fails.

    Nodes and clients may read the file at any time, and a failure keeps what it held.
    """
    from octopii.walrus.filesystem import RealFileSystem

    with _writing(path):
        with unfinished_file(path, replace=True) as partial, _new_file(Path(partial), data, secret=False):
            yield
        RealFileSystem().sync_directory(str(path.parent))


def _write_pair(directory: Path, name: str, certificate: bytes, key: bytes) -> dict[str, Path]:
    """Write a certificate and its key, and return their paths. A failure leaves neither: it would block a retry."""
    key_path = directory / f"{name}.key"
    certificate_path = directory / f"{name}.pem"
    with (
        _writing(key_path),
        _new_file(key_path, key, secret=True),
        _writing(certificate_path),
        _new_file(certificate_path, certificate, secret=False),
    ):
        return {"key": key_path, "certificate": certificate_path}


def _print_paths(paths: dict[str, Path], *, as_json: bool) -> None:
    if as_json:
        print_json({kind: str(path) for kind, path in paths.items()})
    else:
        print_text("\n".join(map(str, paths.values())))


@certs.command("init")
def init(
    directory: DirectoryOption = Path("certs"),
    name: Annotated[str, typer.Option(metavar="NAME", help="Name of the authority.")] = "octopii-ca",
    days: DaysOption = AUTHORITY_DAYS,
    as_json: JsonOption = False,
) -> None:
    """Create the cluster's certificate authority.

    Copy ca.pem to every node and client. Keep ca.key secret.
    """
    from octopii.net.certificates import create_authority

    encoded = name.encode(errors="replace")
    if encoded.decode() != name or not 1 <= len(encoded) <= _MAX_NAME_BYTES:
        fail(f"--name has to be text of 1 to {_MAX_NAME_BYTES} bytes, not {name!r}", EXIT_USAGE)
    try:
        certificate, key = create_authority(name=name, now=_now(), days=days)
    except OverflowError:
        fail(_TOO_MANY_DAYS, EXIT_USAGE)
    with _directory(directory):
        paths = _write_pair(directory, "ca", certificate, key)
    _print_paths(paths, as_json=as_json)


@certs.command("issue")
def issue(
    name: NameArgument,
    directory: DirectoryOption = Path("certs"),
    role: Annotated[
        Literal["read", "write", "admin"] | None,
        typer.Option(metavar="ROLE", help="What a client may do: read, write or admin.", show_default="write"),
    ] = None,
    host: Annotated[
        list[str] | None,
        typer.Option(metavar="HOST", help="The node's host, as members and HTTP clients name it; may be repeated."),
    ] = None,
    days: DaysOption = CERTIFICATE_DAYS,
    as_json: JsonOption = False,
) -> None:
    """Create a certificate and its key, signed by the authority in DIR.

    \b
    read    queries and the status
    write   also commands
    admin   also members, leadership and snapshots
    """
    if not is_client_certificate_name(name):
        fail(f'the name has to be "node-<id>" or "client-<name>", not {name!r}', EXIT_USAGE)
    is_node = is_node_certificate_name(name)
    if is_node and role is not None:
        fail("only clients have a role; leave out --role for a node", EXIT_USAGE)
    granted = None if is_node else ClientRole[(role or "write").upper()]
    certificate, key = _sign(directory, name, granted, days=days, hosts=host or ())
    _print_paths(_write_pair(directory, name, certificate, key), as_json=as_json)


@certs.command("renew")
def renew(
    names: NamesArgument,
    directory: DirectoryOption = Path("certs"),
    days: DaysOption = CERTIFICATE_DAYS,
    as_json: JsonOption = False,
) -> None:
    """Replace certificates by ones that are valid for longer. The keys stay the same.

    Copy each NAME.pem over the one that its node or client uses. Running nodes and clients read it by themselves.

    Warnings begin in the last tenth of a certificate's lifetime, but at most 30 days ahead. A client's logger
    octopii.client warns once a day. Its node's warning client-certificate names the certificates that expire first, and
    raises the alert OctopiiWarning. The authority and its revocation list expire together, and cannot be renewed.
    """
    from octopii.net.certificates import read_hosts

    if "ca" in names:
        fail("the authority cannot be renewed; name the certificates of nodes and clients", EXIT_USAGE)
    # No file is renamed before all are written, so a full disk renews none. They are renamed in reverse order.
    with ExitStack() as renames:
        for name in dict.fromkeys(names):
            path, key = directory / f"{name}.pem", _read(directory / f"{name}.key")
            earlier = _read_certificate(path)
            earlier_bytes = _read(path)
            role = None if is_node_certificate_name(name) else role_from_units(earlier.units)
            certificate, _ = _sign(directory, name, role, days=days, own_key=key, hosts=read_hosts(earlier_bytes))
            renames.enter_context(_directory(directory / REPLACED))
            renames.enter_context(_replacement(path, certificate))
            # The earlier one is still valid, so `revoke` has to find it. It is copied, because it may be in use here.
            renames.enter_context(_replacement(_path_when_replaced(path), earlier_bytes))
    _print_paths({name: directory / f"{name}.pem" for name in names}, as_json=as_json)


@certs.command("revoke")
def revoke(names: NamesArgument, directory: DirectoryOption = Path("certs"), as_json: JsonOption = False) -> None:
    """Revoke all certificates with these names, and delete their keys. `issue` may use a name again.

    Copy ca.pem, which has the list of revoked certificates, over the one on every node. Running nodes read it by
    themselves, and end the connections of these nodes and clients.
    """
    from octopii.net import certificates

    found = {
        name: [path for path in _issued(directory) if _read_certificate(path).common_name == name] for name in names
    }
    for name, paths in found.items():
        if not paths:
            fail(f"{directory} has no certificate of {name}", EXIT_USAGE)
    pems = [_read(path) for paths in found.values() for path in paths]
    authority, key = _read_authority(directory)
    try:
        revoked = certificates.revoke(pems, authority=authority, authority_key=key, now=_now())
    except (ValueError, TypeError) as error:
        fail(f"cannot use the authority in {directory}: {error}", EXIT_USAGE)
    path = directory / "ca.pem"
    with _directory(directory / REPLACED), _replacement(path, revoked):
        pass  # all that needs room is written before any certificate is moved, or any key deleted
    for name in names:
        certificate = directory / f"{name}.pem"
        if certificate.exists():
            with _writing(directory / REPLACED):
                certificate.rename(_path_when_replaced(certificate))
        key_path = directory / f"{name}.key"
        with _writing(key_path):
            key_path.unlink(missing_ok=True)
    _print_paths({"authority": path}, as_json=as_json)


@certs.command("show")
def show(directory: DirectoryOption = Path("certs"), as_json: JsonOption = False) -> None:
    """List the certificates in DIR: their roles, and until when they are valid."""
    from octopii.net.inspection import read_revoked

    _read_certificate(directory / "ca.pem")
    try:
        revoked = read_revoked(_read(directory / "ca.pem"))
    except ValueError as error:
        fail(f"cannot read the revocation list in {directory / 'ca.pem'}: {error}", EXIT_USAGE)
    rows, now = [], _now()
    for path in [directory / "ca.pem", *_issued(directory)]:
        found = _read_certificate(path)
        end = datetime.datetime.fromtimestamp(found.valid_until, datetime.UTC)
        role = "authority" if path.name == "ca.pem" else "node" if is_node_certificate_name(found.common_name) else None
        state = "revoked" if found.serial in revoked else "expired" if end <= now else "valid"
        rows.append(
            {
                "name": found.common_name,
                "role": role or role_from_units(found.units).label,
                "state": state,
                "valid_until": f"{end:%Y-%m-%d}",
                "days": (end - now).days,
                "file": str(path.relative_to(directory)),
            }
        )
    if as_json:
        print_json(rows)
        return
    table = Table("NAME", "ROLE", "STATE", "VALID UNTIL", "DAYS", "FILE", box=None, pad_edge=False)
    for row in rows:
        table.add_row(*(escape_controls(str(value)) for value in row.values()))
    table_console().print(table)


def _path_when_replaced(path: Path) -> Path:
    """Return where a certificate is kept once it is no longer in use."""
    return path.parent / REPLACED / f"{path.stem}-{_read_certificate(path).serial:x}.pem"


def _issued(directory: Path) -> list[Path]:
    """Return the files of all certificates that the authority has issued, also of those that were replaced."""
    return sorted(
        path for path in [*directory.glob("*.pem"), *directory.glob(f"{REPLACED}/*.pem")] if path.name != "ca.pem"
    )


def _now() -> datetime.datetime:
    return datetime.datetime.now(datetime.UTC)


def _read(path: Path) -> bytes:
    try:
        return read_limited(path)
    except OSError as error:
        fail(f"cannot read {path}: {error.strerror}; octopii certs show lists what is there", EXIT_USAGE)
    except ValueError as error:
        fail(f"cannot read {path}: {error}", EXIT_USAGE)


def _read_certificate(path: Path) -> CertificateFields:
    from octopii.net.inspection import read_fields

    try:
        der = PemFile(str(path)).certificates()[0].der
    except OSError as error:
        fail(f"cannot read {path}: {error.strerror}; octopii certs show lists what is there", EXIT_USAGE)
    except ValueError as error:
        fail(f"{path} is not a certificate: {error}", EXIT_USAGE)
    try:
        return read_fields(der)
    except ValueError as error:
        fail(f"cannot read the certificate {path}: {error}; inspect it with: openssl x509 -text -in FILE", EXIT_USAGE)


def _read_authority(directory: Path) -> tuple[bytes, bytes]:
    try:
        return read_limited(directory / "ca.pem"), read_limited(directory / "ca.key")
    except OSError as error:
        fail(f"{error.filename}: {error.strerror}; create the authority first with: octopii certs init", EXIT_USAGE)
    except ValueError as error:
        fail(f"cannot use the authority in {directory}: {error}", EXIT_USAGE)


def _sign(
    directory: Path,
    name: str,
    role: ClientRole | None,
    *,
    days: int,
    own_key: bytes | None = None,
    hosts: Iterable[str] = (),
) -> tuple[bytes, bytes]:
    from octopii.net.certificates import issue_certificate

    authority, key = _read_authority(directory)
    try:
        return issue_certificate(
            name,
            authority=authority,
            authority_key=key,
            now=_now(),
            days=days,
            role=role,
            own_key=own_key,
            hosts=hosts,
        )
    except (ValueError, TypeError) as error:
        fail(f"cannot sign a certificate for {name} with the authority in {directory}: {error}", EXIT_USAGE)
    except OverflowError:
        fail(_TOO_MANY_DAYS, EXIT_USAGE)
