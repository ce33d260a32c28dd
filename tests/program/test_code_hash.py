"""The hash of the user's code follows what the code does, not how or where it is written."""

import ast
import importlib
import py_compile
import sys

import pytest

from octopii.machines import CompositeStateMachine
from octopii.program import describe_program

SHOP = """
from octopii import TypedStateMachine, command
from .limits import LIMIT

class Shop(TypedStateMachine, transactional=False):
    total: int = 0

    @command
    def order(self, count: int) -> str:
        from . import prices
        self.total += min(count, LIMIT) * prices.PRICE
        return f"{self.total:>{LIMIT}} in all"

class Outlet(Shop):
    pass
"""
FILES = {"shop": SHOP, "limits": "LIMIT = 10", "prices": "PRICE = 3", "unused": "OTHER = 7"}


@pytest.fixture
def release(tmp_path_factory, monkeypatch):
    def forget():
        for name in [name for name in sys.modules if name.startswith("hashed_app")]:
            del sys.modules[name]

    def load(old="", new="", *, after_import=False, compiled=False):
        forget()
        package = tmp_path_factory.mktemp("release") / "hashed_app"
        package.mkdir()
        (package / "__init__.py").touch()
        monkeypatch.syspath_prepend(package.parent)
        if after_import:
            for name, text in FILES.items():
                (package / f"{name}.py").write_text(text)
            importlib.import_module("hashed_app.shop")
        for name, text in FILES.items():
            (package / f"{name}.py").write_text(text.replace(old, new))
        if compiled:
            py_compile.compile(package / "shop.py", package / "shop.pyc")
            (package / "shop.py").unlink()
        return importlib.import_module("hashed_app.shop")

    yield load
    forget()


def code(machine):
    return describe_program(machine).code


@pytest.mark.parametrize(
    "edit", [("", ""), ("\n", "  # why\r\n"), ("pass", '"""Cheap."""'), ("(count, ", "(\ncount,"), ("= 7", "= 8")]
)
def test_paths_comments_docstrings_formatting_and_unused_modules_do_not_count(release, edit):
    """The value is the same with every version of Python and of Octopii."""
    assert code(release(*edit).Shop()) == "5b5f8fc4cb6e"


def test_a_schema_counts_as_it_does_in_release_1_8(release):
    """That release gives these values. The scripts are set from outside, as if they came from files."""
    base = "from octopii import sql\nclass Shop(sql.ReplicatedWithTables)"
    shop = release("class Shop(TypedStateMachine, transactional=False)", base).Shop
    codes = []
    for shop.schema in (["CREATE TABLE a (n)"], ["CREATE TABLE a (n)", "CREATE TABLE b (n)"]):
        codes += [code(shop()), code(CompositeStateMachine({"shop": shop}))]
    assert codes == ["94031635a2b3", "9f69d9f31707", "561502452da1", "a7532a68a622"]


def test_a_class_without_transactions_also_has_its_hash_from_before_the_keyword(release):
    """Release 1.8 gives these values to the class with and without it."""
    assert describe_program(release().Shop()).codes == {"5b5f8fc4cb6e", "e3909f427d0a"}


def test_a_class_with_transactions_has_one_hash(release):
    assert len(describe_program(release("=False", "=True").Shop()).codes) == 1


def test_a_keyword_that_ends_inherited_transactions_always_counts(release):
    """Without it, the commands of the class would do something else."""
    head = "class Shop(TypedStateMachine, transactional=False)"
    base = "class Base(TypedStateMachine, transactional=True): pass\n"
    with_transactions = code(release(head, f"{base}class Shop(Base)").Shop())
    edited = release(head, f"{base}class Shop(Base, transactional=False)")
    assert with_transactions not in describe_program(edited.Shop()).codes


@pytest.mark.parametrize("edit", [("min", "max"), ("= 10", "= 11"), ("= 3", "= 4")])
def test_an_edit_of_a_part_or_of_a_module_that_it_imports_counts(release, edit):
    """A module that a command imports counts too, and hashing does not import it."""
    before = code(CompositeStateMachine({"outlet": release().Outlet}))
    assert code(CompositeStateMachine({"outlet": release(*edit).Outlet})) not in ("", before)
    assert "hashed_app.prices" not in sys.modules


def test_two_classes_of_one_module_differ(release):
    """One module can hold two releases of a class."""
    module = release()
    assert code(module.Shop()) != code(module.Outlet())


@pytest.mark.parametrize("edit", [("min", "max"), ("= 10", "= 11"), ("class", "cl ass")])
def test_the_code_is_unknown_if_a_file_was_replaced_after_the_import(release, edit):
    """A process does not report the hash of code that it does not run."""
    assert code(release(*edit, after_import=True).Shop()) == ""


def test_the_code_is_unknown_without_source(release):
    """Bytecode alone and a class without a file are no error."""
    assert code(release(compiled=True).Shop()) == ""
    assert code(type("Typed", (release().Shop,), {"__module__": "typed_at_a_prompt"})()) == ""


def test_a_parse_that_another_thread_has_disturbed_is_repeated(release, monkeypatch):
    """CPython 3.11 raises `SystemError` then."""
    expected, parse, failures = (
        code(release().Shop()),
        ast.parse,
        [SystemError("AST constructor recursion depth mismatch")],
    )

    def disturbed(source):
        if failures:
            raise failures.pop()
        return parse(source)

    shop = release().Shop()
    with monkeypatch.context() as patch:
        patch.setattr(ast, "parse", disturbed)
        found = code(shop)
    assert found == expected
    assert not failures
