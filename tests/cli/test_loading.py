"""All commands find a module in the same way, by its name or its path, and say in the same words why they cannot."""

import sys

import pytest

from octopii.cli.common import load_machine
from tests.cli.processes import invoke, one_line
from tests.node.cluster import free_addresses

DESK = """
from octopii import TypedStateMachine, command

class Desk(TypedStateMachine, transactional=True):
    @command
    def ring(self) -> int:
        return 7
"""


@pytest.fixture(autouse=True)
def _project(tmp_path, monkeypatch):
    """Work in a project with the package `office`."""
    (tmp_path / "office").mkdir()
    for name in ("desk.py", "py.py"):
        (tmp_path / "office" / name).write_text(DESK)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in ("office", "office.desk", "office.py"):
        sys.modules.pop(name, None)


def test_a_path_names_the_same_class_as_its_module(octopii_cluster, tmp_path):
    """So the stored data and the callers do not depend on how a node was started."""
    desk = type(load_machine("office.desk:Desk"))
    for path in ("office/desk.py", "./office/desk.py", tmp_path / "office/desk.py"):
        assert type(load_machine(f"{path}:Desk")) is desk
    address = octopii_cluster(desk, nodes=1).addresses[1]
    assert invoke("call", "office/desk.py:Desk.ring", "--cluster", address).stdout == b"7\n"
    assert invoke("check", "office/desk.py:Desk").returncode == 0


def test_a_module_may_be_called_py():
    """Its name only looks like a path."""
    assert type(load_machine("office.py:Desk")).__module__ == "office.py"


@pytest.mark.parametrize(
    ("name", "text"),
    [
        ("dsek:Desk", "octopii: cannot import the module dsek: ModuleNotFoundError"),
        ("dsek.py:Desk", "octopii: there is no file "),
        ("office/dsek.py:Desk", "octopii: there is no file "),
        ("office.desk:Dsek", "octopii: the module office.desk has no Dsek"),
        ("office.desk:command", "octopii: office.desk:command has to be a subclass of octopii."),
    ],
)
def test_a_wrong_name_is_explained(name, text):
    """`check` takes a class, and `call` a method."""
    assert one_line(invoke("check", name)).startswith(text)
    assert one_line(invoke("call", f"{name}.ring", "--cluster", *free_addresses(1))).startswith(text)
