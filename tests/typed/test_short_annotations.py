"""Annotations that leave something unsaid, but can only mean one thing."""

import copy
import sys
import types

import pytest

import octopii
from octopii import CommandError
from octopii.state_machine import ClockDriver
from octopii.typed.json.json_types import JsonType
from tests.typed.edits import edited, load, written


def call(app, name, *args):
    method = getattr(type(app), name)
    return method.decode(app.apply(method.encode(*args)))


def restored(app):
    other = type(app)()
    other.restore(written(app))
    return other


def test_a_command_without_a_return_annotation_returns_none():
    """A value that it returns all the same fails the command, and the error names the remedy."""
    app = load("""
class App(TypedStateMachine, transactional=True):
    total: int = 0
    @command
    def add(self, n: int):
        self.total += n
        if n > 1:
            return self.total
""")()
    assert call(app, "add", 1) is None
    for run in (app.add, lambda n: call(app, "add", n)):
        with pytest.raises(TypeError, match=r"App\.add\(\) returned 3, but has no return annotation; add .*->"):
            run(2)
    assert app.total == 1


DESKS = """
{record}
    owner: str = None
    tools: list[str] = None
    beside: "Desk" = None

class App(TypedStateMachine, transactional=True):
    desks: dict[int, Desk]
    manager: str = None
    @command
    def put(self, desk: Desk): self.desks[1] = desk
    @command
    def assign(self, owner: str = None): self.desks[1].owner = self.manager = owner
    @command
    def clear(self, name: str): setattr(self.desks[1], name, None)
    @command
    def add(self): self.desks[2] = Desk()
    @command
    def new(self) -> Desk: return Desk()
    @command
    def spoil(self): self.desks[1] = None
"""
RECORDS = ["@dataclass\nclass Desk:", "class Desk(Struct):", "class Desk(BaseModel):"]


def load_desks(source, monkeypatch):
    """Return an instance. Its module stays imported, because "Desk" is looked up there."""
    cls = load(source)
    monkeypatch.setitem(sys.modules, cls.__module__, types.SimpleNamespace(**cls.put.function.__globals__))
    return cls()


@pytest.mark.parametrize("record", RECORDS)
def test_none_fits_where_it_is_the_default(record, monkeypatch):
    """This holds for parameters, fields of the state and fields of records, and nowhere else."""
    app = load_desks(DESKS.format(record=record), monkeypatch)
    desk = type(call(app, "new"))
    call(app, "put", desk(owner="ann", tools=["pen"], beside=desk()))
    call(app, "assign", "bob")
    assert (app.manager, restored(app).desks) == ("bob", {1: desk(owner="bob", tools=["pen"], beside=desk())})
    for arguments in (["assign"], ["assign", None], ["clear", "tools"], ["clear", "beside"], ["add"]):
        call(app, *arguments)
    assert (app.manager, app.desks, restored(app).desks) == (None, *[{1: desk(), 2: desk()}] * 2)
    for arguments in (["spoil"], ["put", None], ["clear", None], ["assign", 1]):
        with pytest.raises(TypeError):
            call(app, *arguments)


@pytest.mark.parametrize("cluster_version", [1, 2])
def test_entries_of_earlier_cluster_versions_still_refuse_none(cluster_version):
    """Members of release 1.1 have rejected these commands, so a replay does too."""
    source = edited(DESKS.format(record=RECORDS[0]), '    beside: "Desk" = None\n', "")
    app = load(source)()
    desk = type(call(app, "new"))
    ClockDriver(app).set_cluster_version(cluster_version, None)
    call(app, "put", desk("ann", []))
    for arguments in (["assign", None], ["put", desk()]):
        with pytest.raises(CommandError, match=r"the arguments do not match its parameters$"):
            call(app, *arguments)
    for arguments in (["add"], ["new"], ["clear", "owner"], ["clear", "tools"]):
        with pytest.raises(TypeError):
            call(app, *arguments)
    assert copy.deepcopy(app.desks) == {1: desk("ann", [])}


def test_a_default_of_none_passes_through_migrations_and_json(monkeypatch):
    """Neither goes by the codec of snapshots."""
    source = DESKS.format(record=RECORDS[0])
    app = load_desks(source, monkeypatch)
    app.add()
    data, migration = written(app), "    @migrates(from_version=1)\n    def same(self, state): return state"
    later = load_desks(f"{source}    snapshot_version = 2\n{migration}", monkeypatch)
    later.restore(memoryview(later.migrate(1, data)))
    assert later.desks[2].owner is None
    desk = type(later.desks[2])
    assert JsonType(desk, is_input=True).convert({"owner": None}) == desk()


@pytest.mark.parametrize("record", RECORDS[:2])
@pytest.mark.parametrize("hint", ["Final[str]", "Annotated[Final[str], 1]", "Final[Annotated[str, 1]]"])
def test_a_final_field_may_default_to_none(record, hint):
    """A union cannot contain `Final`."""
    app = load(f"""
from typing import ClassVar, Final
{record}
    owner: {hint} = None
    shared: ClassVar[str] = None
class App(TypedStateMachine, transactional=True):
    @command
    def echo(self, desk: Desk) -> Desk: return desk
""")()
    desk = type(app).echo.result_type
    assert [call(app, "echo", desk(owner)).owner for owner in ("ann", None)] == ["ann", None]


def test_init_finds_no_value_in_a_wrapped_container():
    """It starts empty only if `__init__` has not set it."""
    app = load("""
class App(TypedStateMachine, transactional=True):
    settings: Annotated[dict[str, int], "doc"]
    names: Annotated[list[str], "doc"]
    def __init__(self):
        if not hasattr(self, "settings"):
            self.settings = {"a": 1}
""")()
    assert (app.settings, app.names) == (restored(app).settings, restored(app).names) == ({"a": 1}, [])


@pytest.mark.skipif(sys.version_info < (3, 12), reason="needs the statement `type`")
def test_a_container_behind_an_alias_starts_empty():
    """It needs no default, like any other container."""
    app = load("""
type Stock = dict[str, int]
type Many[T] = list[T]
class App(TypedStateMachine, transactional=True):
    stock: Stock
    names: Many[str]
    @command
    def add(self, more: Stock) -> Stock:
        self.stock |= more
        self.names += more
        return self.stock
""")()
    assert call(app, "add", {"a": 1}) == restored(app).stock == {"a": 1}
    assert restored(app).names == ["a"]


def test_a_typed_dict_may_have_read_only_keys():
    """They are required or not, and checked, like other keys."""
    app = load("""
from typing_extensions import ReadOnly, TypedDict
class Row(TypedDict):
    id: ReadOnly[int]
    tags: ReadOnly[NotRequired[list[str]]]
    kind: NotRequired[ReadOnly[Literal["a"]]]
class App(TypedStateMachine, transactional=True):
    rows: list[Row]
    @command
    def add(self, row: Row) -> Row:
        self.rows.append(row)
        return row
""")()
    rows = [{"id": 1}, {"id": 2, "tags": ["x"], "kind": "a"}]
    assert [call(app, "add", row) for row in rows] == restored(app).rows == rows
    for wrong in ({}, {"id": "1"}, {"id": 1, "kind": "b"}):
        with pytest.raises(TypeError):
            call(app, "add", wrong)


def test_the_error_of_a_writing_query_is_exported():
    """A test can catch it by a public name."""
    app = load("""
from octopii import query
class App(TypedStateMachine, transactional=False):
    n: int = 0
    @query
    def look(self) -> None: self.n += 1
""")()
    with pytest.raises(octopii.StateIsReadOnly):
        app.look()
