"""`octopii certs`: the files for TLS, their permissions, and errors."""

import errno
import json
import os
import stat
import subprocess
from collections.abc import Callable
from pathlib import Path
from unittest.mock import Mock

import pytest
from cryptography import x509
from typer.testing import CliRunner

from octopii.cli.certs import certs
from octopii.net.certificates import read_hosts
from octopii.walrus.filesystem import RealFileSystem
from tests.cli.processes import invoke, one_line
from tests.node.authorities import ODD_NAMES, ROOT, Issued
from tests.support.processes import OCTOPII, TIMEOUT_SECONDS


def test_certificates_are_made_and_named(tmp_path: Path) -> None:
    """`init` and `issue` print the files that they create. The authority signs each certificate, which has its holder's
    name.
    """
    made = invoke("certs", "init", "--dir", tmp_path / "certs")
    assert made.stdout.decode().split() == [str(tmp_path / "certs" / name) for name in ("ca.key", "ca.pem")]
    for name in ("node-1", "client-web"):
        issued = invoke("certs", "issue", name, "--dir", tmp_path / "certs", "--days", 30)
        assert issued.returncode == 0, issued.stderr
        certificate = x509.load_pem_x509_certificate((tmp_path / "certs" / f"{name}.pem").read_bytes())
        authority = x509.load_pem_x509_certificate((tmp_path / "certs" / "ca.pem").read_bytes())
        certificate.verify_directly_issued_by(authority)
        role = "" if name == "node-1" else ",OU=octopii:write"
        assert certificate.subject.rfc4514_string() == f"CN={name}{role}"
        assert 29 <= (certificate.not_valid_after_utc - certificate.not_valid_before_utc).days <= 31


def test_programs_get_the_files_as_json(tmp_path: Path) -> None:
    """With `--json`, both commands print the paths of the key and of the certificate."""
    for arguments, name in ((["init"], "ca"), (["issue", "client-web"], "client-web")):
        made = invoke("certs", *arguments, "--dir", tmp_path, "--json")
        assert json.loads(made.stdout) == {
            "key": str(tmp_path / f"{name}.key"),
            "certificate": str(tmp_path / f"{name}.pem"),
        }


def test_http_clients_find_the_hosts_in_the_certificate(tmp_path: Path) -> None:
    """`--host` adds names and IP addresses, and `renew` keeps them."""
    invoke("certs", "init", "--dir", tmp_path)
    invoke("certs", "issue", "node-1", "--host", "10.0.0.1", "--host", "one.example", "--dir", tmp_path)
    issued = (tmp_path / "node-1.pem").read_bytes()
    invoke("certs", "renew", "node-1", "--dir", tmp_path)
    renewed = (tmp_path / "node-1.pem").read_bytes()
    assert renewed != issued
    assert read_hosts(renewed) == read_hosts(issued) == ["10.0.0.1", "one.example"]


def test_keys_are_their_owner_s_alone(tmp_path: Path) -> None:
    """Group and others cannot read the keys."""
    invoke("certs", "init", "--dir", tmp_path)
    invoke("certs", "issue", "node-1", "--dir", tmp_path)
    for key in tmp_path.glob("*.key"):
        assert stat.S_IMODE(key.stat().st_mode) == 0o600
    assert len(list(tmp_path.glob("*.key"))) == 2


def test_nothing_is_overwritten(tmp_path: Path) -> None:
    """A second `init` in the same directory fails, and the first authority does not change."""
    invoke("certs", "init", "--dir", tmp_path)
    before = {path.name: path.read_bytes() for path in tmp_path.iterdir()}
    again = invoke("certs", "init", "--dir", tmp_path)
    assert again.returncode == 2
    assert "already exists" in one_line(again)
    assert {path.name: path.read_bytes() for path in tmp_path.iterdir()} == before


def test_certificates_are_renewed_and_revoked(tmp_path: Path) -> None:
    """`renew` keeps name, role and key. `revoke` also finds the certificates that were renewed, and frees the name."""

    def run(*arguments: str, code: int = 0) -> str:
        """Run a command in this process, which is faster."""
        ran = CliRunner().invoke(certs, [*arguments, "--dir", str(tmp_path)])
        assert ran.exit_code == code, ran.output
        return ran.output

    run("init")
    run("issue", "client-web", "--role", "admin", "--days", "5")
    run("issue", "node-1")
    key = (tmp_path / "client-web.key").read_bytes()
    run("renew", "client-web", "node-1")
    assert (tmp_path / "client-web.key").read_bytes() == key
    assert run("revoke", "client-web").strip() == f"{tmp_path}/ca.pem"
    run("issue", "client-web")
    shown = json.loads(run("show", "--json"))
    assert sorted((row["name"], row["role"], row["state"], row["days"]) for row in shown) == [
        ("client-web", "admin", "revoked", 4),
        ("client-web", "admin", "revoked", 824),
        ("client-web", "write", "valid", 824),
        ("node-1", "node", "valid", 824),
        ("node-1", "node", "valid", 824),
        ("octopii-ca", "authority", "valid", 3649),
    ]
    assert len(run("show").splitlines()) == 7
    assert "no certificate of client-x" in run("revoke", "client-x", code=2)


def test_a_name_that_says_nothing_is_refused(tmp_path: Path) -> None:
    """A certificate must be for a node or a client."""
    invoke("certs", "init", "--dir", tmp_path)
    refused = invoke("certs", "issue", "web server", "--dir", tmp_path)
    assert refused.returncode == 2
    assert '"node-<id>"' in one_line(refused)


def test_the_authority_comes_first(tmp_path: Path) -> None:
    """Without an authority, `issue` names the missing file and the command that creates it."""
    refused = invoke("certs", "issue", "node-1", "--dir", tmp_path)
    assert refused.returncode == 2
    assert "ca.pem" in one_line(refused)
    assert "certs init" in one_line(refused)


def test_a_corrupt_authority_is_one_line(tmp_path: Path) -> None:
    """The error names a file that is not a certificate, without a traceback."""
    (tmp_path / "ca.pem").write_text("hello")
    (tmp_path / "ca.key").write_text("hello")
    refused = invoke("certs", "issue", "node-1", "--dir", tmp_path)
    assert refused.returncode == 2
    assert str(tmp_path) in one_line(refused)


def test_odd_input_gets_one_line(tmp_path: Path) -> None:
    """It names the option, and leaves no files behind."""
    new, days = tmp_path / "new", 10**12
    assert invoke("certs", "init", "--dir", tmp_path).returncode == 0
    for arguments, option in (
        (["init", "--dir", new, "--name", ""], "--name"),
        (["init", "--dir", new, "--name", "x" * 65], "--name"),
        (["init", "--dir", new, "--name", "\udcff"], "--name"),
        (["init", "--dir", new, "--days", days], "--days"),
        (["init", "--dir", tmp_path / "ca.pem"], "--dir"),
        (["issue", "node-1", "--dir", tmp_path, "--days", days], "--days"),
    ):
        assert option in one_line(invoke("certs", *arguments))
    assert sorted(path.name for path in tmp_path.iterdir()) == ["ca.key", "ca.pem"]


def test_a_certificate_without_alternative_names_is_shown_and_renewed(tmp_path: Path) -> None:
    """An authority has no such names, and neither has a certificate that another tool has issued with it."""
    holder = Issued(ROOT, subject="CN=node-1")
    for name, each in (("ca", ROOT), ("node-1", holder)):
        (tmp_path / f"{name}.pem").write_bytes(each.pem)
        (tmp_path / f"{name}.key").write_bytes(each.key_pem)
    shown = CliRunner().invoke(certs, ["show", "--json", "--dir", str(tmp_path)])
    assert [row["name"] for row in json.loads(shown.output)] == ["root", "node-1"]
    assert CliRunner().invoke(certs, ["renew", "node-1", "--dir", str(tmp_path)]).exit_code == 0
    assert read_hosts((tmp_path / "node-1.pem").read_bytes()) == []


@pytest.mark.parametrize(
    ("content", "text"),
    [
        (lambda: b"hello", "{} is not a certificate"),
        (lambda: ROOT.with_odd_version(ROOT.pem), "cannot read the certificate {}"),
        (lambda: Issued(None, subject="CN=a", extensions=ODD_NAMES["EDI party"]).pem, "cannot read the certificate {}"),
        (lambda: ROOT.pem + ROOT.with_odd_version(ROOT.revocation_list()), "cannot read the revocation list in {}"),
    ],
    ids=["text", "version", "names", "list"],
)
def test_show_says_what_it_cannot_read(tmp_path: Path, content: Callable[[], bytes], text: str) -> None:
    """Only a file without a certificate is called "not a certificate"."""
    (tmp_path / "ca.pem").write_bytes(content())
    shown = CliRunner().invoke(certs, ["show", "--dir", str(tmp_path)])
    assert (shown.exit_code, text.format(tmp_path / "ca.pem") in shown.output) == (2, True)


def test_init_does_not_blame_the_name_for_other_errors(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """An error that nobody expects keeps its text and its traceback."""
    error = ValueError("a new rule of the library")
    monkeypatch.setattr("octopii.net.certificates.create_authority", Mock(side_effect=error))
    assert CliRunner().invoke(certs, ["init", "--dir", str(tmp_path)]).exception is error


@pytest.mark.slow
def test_a_renewal_that_cannot_write_keeps_the_certificate(tmp_path: Path) -> None:
    """A limit on the size of files stands for a full disk. With room again, the same command succeeds."""
    invoke("certs", "init", "--dir", tmp_path)
    invoke("certs", "issue", "node-1", "--dir", tmp_path)
    earlier = (tmp_path / "node-1.pem").read_bytes()
    renew = ["certs", "renew", "node-1", "--dir", str(tmp_path)]

    without_room = ["sh", "-c", 'ulimit -f 0 && exec "$@"', "sh", OCTOPII, *renew]
    failed = subprocess.run(without_room, capture_output=True, check=False, timeout=TIMEOUT_SECONDS)
    assert (tmp_path / "node-1.pem").read_bytes() == earlier
    assert failed.returncode == 2
    assert one_line(failed).endswith(".pem: File too large")

    assert invoke(*renew).returncode == 0
    assert (tmp_path / "node-1.pem").read_bytes() != earlier
    assert [path.read_bytes() for path in (tmp_path / "replaced").iterdir()] == [earlier]


def contents(directory: Path) -> dict[Path, bytes | None]:
    """Return all files and directories below a directory."""
    return {path: path.read_bytes() if path.is_file() else None for path in directory.rglob("*")}


def fail_once(patch: pytest.MonkeyPatch, function: str, *, call: int, number: int = errno.ENOSPC, owner=os) -> None:
    """Let one call of a function fail; the first has the number 1."""
    original, calls = getattr(owner, function), []

    def replacement(*arguments, **options):
        calls.append(arguments)
        if len(calls) == call:
            raise OSError(number, os.strerror(number))
        return original(*arguments, **options)

    patch.setattr(owner, function, replacement)


@pytest.fixture
def issued(tmp_path: Path) -> Path:
    """A directory with an authority and two certificates."""
    for arguments in (["init"], ["issue", "node-1"], ["issue", "node-2"]):
        invoke("certs", *arguments, "--dir", tmp_path)
    return tmp_path


FULL_DISKS = [
    *(("init", "new/certs", function, call) for function in ("mkdir", "open", "fsync") for call in (1, 2)),
    *(("issue client-web", ".", function, call) for function in ("open", "fsync") for call in (1, 2)),
    *(("renew node-1 node-2", ".", "fsync", call) for call in (1, 2, 3, 4)),
    *(("renew node-1 node-2", ".", function, 1) for function in ("mkdir", "open", "replace")),
    *(("revoke node-1", ".", function, 1) for function in ("mkdir", "open", "fsync", "replace")),
]


@pytest.mark.parametrize(("command", "directory", "function", "call"), FULL_DISKS)
def test_a_full_disk_changes_no_file(issued: Path, command: str, directory: str, function: str, call: int) -> None:
    """The error has the cause and the remedy, and the remedy works."""
    arguments, before = ["certs", *command.split(), "--dir", issued / directory], contents(issued)
    with pytest.MonkeyPatch.context() as patch:
        fail_once(patch, function, call=call)
        failed = invoke(*arguments)
    assert contents(issued) == before
    assert failed.returncode == 2
    assert "free some, and repeat the command" in one_line(failed)
    assert "No space left on device" in one_line(failed)
    assert invoke(*arguments).returncode == 0


@pytest.mark.parametrize(("owner", "function"), [(RealFileSystem, "sync_directory"), (os, "rename")])
def test_a_revocation_that_fails_after_its_list_keeps_the_key(issued: Path, owner: object, function: str) -> None:
    """The same command completes it."""
    revoke = ["certs", "revoke", "node-1", "--dir", issued]
    with pytest.MonkeyPatch.context() as patch:
        fail_once(patch, function, call=1, number=errno.EIO, owner=owner)
        assert "repeat the command" in one_line(invoke(*revoke))
    assert sorted(path.name for path in issued.glob("node-1.*")) == ["node-1.key", "node-1.pem"]
    assert invoke(*revoke).returncode == 0
    assert not list(issued.glob("node-1.*"))


def test_a_certificate_whose_key_is_elsewhere_gets_no_other_key(issued: Path) -> None:
    """`renew` would sign that key, and the holder could not use the result."""
    (issued / "node-1.key").unlink()
    before = contents(issued)
    assert "node-1.pem already exists" in one_line(invoke("certs", "issue", "node-1", "--dir", issued))
    assert contents(issued) == before
