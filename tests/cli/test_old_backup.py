"""A backup is older than a field that a later migration reads. "Restore an old backup" in the manual helps."""

import contextlib
import json
import shlex
import textwrap
from pathlib import Path

import pytest

from tests.cli.deployment import blocks
from tests.cli.processes import octopii
from tests.node.cluster import free_addresses
from tests.support.processes import TIMEOUT_SECONDS, Server

pytestmark = pytest.mark.integration

SECTION = "Restore an old backup"

CLUB = """
from dataclasses import dataclass
from enum import StrEnum

from octopii import Replicated, command, migrates, query

class Role(StrEnum):
    {role} = "member"

@dataclass
class Customer:
    role: Role
    {field}

class Club(Replicated):
    snapshot_version = {version}
    customers: dict[int, Customer]

    @command
    def join(self) -> None:
        self.customers[1] = Customer(Role("member"))

    @query
    def level(self) -> str:
        return self.customers[1].level

"""


def write_club(directory: Path, migration: str, role: str = "MEMBER") -> None:
    """Install the present release. The one before it had added `is_vip` without a migration."""
    source = CLUB.format(version=2, role=role, field="level: str") + textwrap.indent(migration, "    ")
    (directory / "club.py").write_text(source)


def call_a_new_node(directory: Path, *options: object, calls: list[list[object]]) -> bytes:
    """Start a cluster of one node in the directory, run commands against it, and return the last one's output."""
    (address,) = free_addresses(1)
    arguments = ["--members", address, "--bind", address, "--state-machine", "club:Club", *options]
    with contextlib.closing(Server(arguments, directory / "node.log", cwd=directory)) as server:
        server.start()
        for call in calls:
            ran = octopii(*call, "--cluster", address, "--timeout", TIMEOUT_SECONDS, cwd=directory)
            assert ran.returncode == 0, ran.stderr
    return ran.stdout


@pytest.fixture(scope="module")
def backup(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A backup of the first release, with one customer."""
    directory = tmp_path_factory.mktemp("first-release")
    (directory / "club.py").write_text(CLUB.format(version=1, role="MEMBER", field=""))
    call_a_new_node(directory, calls=[["call", "club:Club.join"], ["snapshot", "save", "oldest"]])
    return directory / "oldest"


def rehearse(backup: Path, directory: Path) -> tuple[str, str]:
    """Run the page's rehearsal, and return its output and its errors."""
    (command,) = blocks("backups", SECTION, "sh")
    ran = octopii(*shlex.split(command.replace("/backup/oldest", str(backup)))[1:], cwd=directory)
    return ran.stdout.decode(), ran.stderr.decode()


def test_a_migration_without_the_default_is_refused_with_the_remedy(backup: Path, tmp_path: Path) -> None:
    """The rehearsal and the restore both name the missing field and the section."""
    (migration,) = blocks("backups", SECTION, "py")
    write_club(tmp_path, migration.replace(", False)", ")"))
    (address,) = free_addresses(1)
    options = ["--members", address, "--bind", address, "--state-machine", "club:Club", "--restore", backup]
    for error in (rehearse(backup, tmp_path)[1], octopii("serve", *options, cwd=tmp_path).stderr.decode()):
        assert "raised KeyError: 'is_vip'. A snapshot lacks the fields" in error
        assert f"'{SECTION}' in docs/backups.md" in error


def test_an_old_backup_is_restored_once_its_migration_has_defaults(backup: Path, tmp_path: Path) -> None:
    """The rehearsal and the restored cluster have the same level."""
    write_club(tmp_path, *blocks("backups", SECTION, "py"))
    assert json.loads(rehearse(backup, tmp_path)[0])["customers"]["1"]["level"] == "bronze"
    assert b"bronze" in call_a_new_node(tmp_path, "--restore", backup, calls=[["call", "club:Club.level"]])


def test_a_renamed_member_arrives_under_its_earlier_name(backup: Path, tmp_path: Path) -> None:
    """So the migration has to translate that name."""
    (migration,) = blocks("backups", SECTION, "py")
    write_club(tmp_path, migration, role="PATRON")
    assert "cannot hold 'MEMBER'" in rehearse(backup, tmp_path)[1]

    translation = 'customer["role"] = {"MEMBER": "PATRON"}.get(customer["role"], customer["role"]); customer["level"]'
    write_club(tmp_path, migration.replace('customer["level"]', translation), role="PATRON")
    assert "bronze" in rehearse(backup, tmp_path)[0]
