"""An apsw before 3.55 can keep half of a statement that has failed. So it may only serve a client."""

import apsw
import pytest

from octopii import sql
from octopii.errors import ConfigError
from octopii.program.description import describe_program
from tests.sql.member import Member

REMEDY = r"needs apsw 3\.55 or newer.*3\.54\.1\.0.*pip install --upgrade"


@pytest.fixture(autouse=True)
def older_apsw(monkeypatch):
    monkeypatch.setattr(apsw, "apsw_version", lambda: "3.54.1.0")


class Notes(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE note (text)",)


@pytest.mark.parametrize("cls", [sql.SqliteStateMachine, Notes])
def test_node_refuses_to_start(cls):
    with pytest.raises(ConfigError, match=REMEDY):
        describe_program(cls())


def test_statement_of_a_plain_object_is_refused():
    with pytest.raises(OSError, match=REMEDY):
        Notes().db.execute("SELECT * FROM note")
    with pytest.raises(OSError, match=REMEDY):
        Member("SELECT 1")


@pytest.mark.parametrize("version", ["3.55.0.0", "3.100.0.0", "4.0.0.0"])
def test_newer_versions_are_accepted(monkeypatch, version):
    monkeypatch.setattr(apsw, "apsw_version", lambda: version)
    describe_program(sql.SqliteStateMachine())
