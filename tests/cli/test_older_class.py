"""`octopii call` with a class whose records lack a field of the cluster's."""

from dataclasses import dataclass

from typer.testing import CliRunner

from octopii import TypedStateMachine, command, query
from octopii.cli.app import app


@dataclass
class Customer:
    name: str


@dataclass
class NewCustomer(Customer):
    phone: str = "555"


class Old(TypedStateMachine, transactional=False):
    @query
    def find(self) -> Customer: ...

    @command
    def create(self) -> Customer: ...


class New(Old):
    @query
    def find(self) -> NewCustomer:
        return NewCustomer("ann")

    @command
    def create(self) -> NewCustomer:
        return NewCustomer("ann")


def test_a_result_is_never_shortened_silently(octopii_cluster):
    """A query fails. A command has been applied, so it only warns. The cluster's class gives the whole result."""
    options = ["--cluster", octopii_cluster(New, nodes=1).addresses[1]]

    def call(method):
        return CliRunner().invoke(app, ["call", f"{__name__}:{method}", *options])

    found, created = call("Old.find"), call("Old.create")
    assert (found.exit_code, found.stdout, created.exit_code) == (1, "", 0)
    assert "lack Customer.phone" in found.stderr
    assert "was applied, but its result is incomplete" in created.stderr
    for ran in (call("New.find"), call("New.create")):
        assert (ran.stdout, ran.stderr) == ('{"name":"ann","phone":"555"}\n', "")
