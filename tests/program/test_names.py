"""The name of a program has parts, and its string is the one that earlier releases have stored."""

import pytest

from octopii.program import Program, ProgramName, describe_needed_packages

CODE = "a75ec42b7c55"


@pytest.mark.parametrize("text", ["", "shop-1.5", "shop-pkgs", "a\nb", "x-pkg00000000-pkg5d1f03c2", f"{CODE}-py3.11"])
def test_name_keeps_its_string(text):
    """Users may choose any name."""
    assert str(ProgramName.parse(text)) == text


def test_derived_name_has_its_parts():
    """The versions of Python and SQLite belong to the base."""
    name = ProgramName.parse(f"{CODE}-py3.11-sqlite3.50.4-pkg5d1f03c2")
    assert name == ProgramName(f"{CODE}-py3.11-sqlite3.50.4", "-pkg5d1f03c2", CODE)


def test_derived_name_is_that_of_release_1_3():
    """Otherwise an upgraded node would stand by."""
    program = Program(code=CODE, runtime=("py3.11",), packages={"rules": "1.0"})
    assert str(ProgramName.from_program(program)) == f"{CODE}-py3.11-pkg62f309b8"


def test_chosen_name_that_contains_pkg_adds_no_packages():
    """A change from `--program shop` to `--program shop-pkgs` is a switch, and not a rename."""
    assert not ProgramName.parse("shop-pkgs").adds_packages(to="shop")


@pytest.mark.parametrize(
    ("needed", "installed", "text"),
    [
        ({"a": "1 (source 0f)", "b": "3"}, {"a": "2 (source 1e)", "b": "3"}, "a==1 (here: a==2)"),
        ({"a": "1 (source 0f)"}, {"a": "1 (source 1e)"}, "a==1 (here: other files)"),
        ({"a": "source 0f"}, {"a": "source 1e"}, "a (here: other files)"),
        ({"a": "1", "b": "not installed"}, {"b": "2"}, "a==1 (here: no a), no b (here: b==2)"),
    ],
)
def test_needed_packages_are_written_as_requirements(needed, installed, text):
    """The hash of the files would mean nothing to pip."""
    assert describe_needed_packages(needed, installed) == text
