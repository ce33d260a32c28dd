"""`octopii state` and `octopii history` show every kind of value, and every part of a composite."""

import enum
import json
import math
from collections import deque
from dataclasses import dataclass
from datetime import date
from decimal import Decimal

import msgspec
import pydantic
import pytest

from octopii import BlockingNode, TypedStateMachine, command, sql
from octopii.cli.json_values import json_from_value
from octopii.machines import CompositeStateMachine, KvStateMachine, ShardedStateMachine
from tests.cli.processes import invoke, one_line
from tests.cli.shop import config_for, history

TEXT = "é\x1b[2J\x7f\x9b\u202e\n"


class Colour(enum.Enum):
    RED = "red"


@dataclass(frozen=True)
class Point:
    x: int


class Tagged(msgspec.Struct, tag=True, array_like=True):
    size: int


class Model(pydantic.BaseModel):
    data: bytes
    hidden: float = pydantic.Field(exclude=True)


class Things(TypedStateMachine, transactional=True):
    models: dict[tuple[int, str], Model]
    by_point: dict[Point, Colour]
    texts: deque[str]
    numbers: set[int]

    @command
    def fill(self, text: str, number: float, by_point: dict[Point, Colour]) -> None:
        self.models[1, "a"] = Model(data=b"\xff", hidden=number)
        self.by_point.update(by_point)
        self.texts.append(text)
        self.numbers |= {2, 1}

    @command
    def note(self, text: str, number: float) -> None:
        pass


class Counted(TypedStateMachine, transactional=False):
    count: int = 0


class Whole(CompositeStateMachine):
    def __init__(self):
        shards = lambda: ShardedStateMachine(shards=2, factory=Counted)  # noqa: E731
        super().__init__({"things": Things, "kv": KvStateMachine, "shards": shards})


def strict(text):
    return json.loads(text, parse_constant=pytest.fail)


class Sales(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE sale (cents)",)
    total: int = 0


def test_a_class_with_tables_shows_its_fields_and_says_where_the_rows_are(tmp_path):
    """Its user has created no part, so the warning names none."""
    with BlockingNode(config_for(tmp_path), Sales()) as node:
        ran = invoke("state", "--cluster", node.address, "--state-machine", f"{__name__}:Sales")
    assert strict(ran.stdout) == {"total": 0}
    assert b"octopii sql reads them" in ran.stderr


def test_a_composite_is_shown_by_part(tmp_path):
    """Cluster and directory give the same JSON, without a character that a terminal would obey."""
    machine = ("--state-machine", f"{__name__}:Whole")
    with BlockingNode(config_for(tmp_path), Whole()) as node:
        node.call(Things.fill, TEXT, math.nan, {Point(1): Colour.RED})
        node.call(Things.note, TEXT, math.inf)
        node.propose(b"kv:SET a \xff\x1b")
        live = invoke("state", "--cluster", node.address, *machine)
    assert b"part 'kv' has no typed state" in live.stderr
    things = {"models": {'[1, "a"]': {"data": "/w==", "hidden": "NaN"}}, "by_point": {'{"x": 1}': "red"}}
    things |= {"texts": [TEXT], "numbers": [1, 2]}
    assert strict(live.stdout) == {"things": things, "shards": [{"count": 0}] * 2}
    stopped = invoke("state", tmp_path, *machine, "--json")
    assert strict(stopped.stdout) == strict(live.stdout)
    listed = history(tmp_path)
    assert [one["name"] for one in listed] == ["things:fill", "things:note", ""]
    assert listed[1]["arguments"] == [TEXT, "Infinity"]
    for ran in (live, stopped, invoke("history", tmp_path), invoke("history", tmp_path, "--json")):
        assert ran.stdout.decode().replace("\n", "").isprintable()
    ran = invoke("snapshot", "export", tmp_path, tmp_path / "b", *machine, "--until", listed[0]["index"])
    assert (ran.returncode, ran.stderr) == (0, b"")


@pytest.mark.parametrize(
    ("value", "shown"),
    [
        ({1: "a", "1": "b"}, [[1, "a"], ["1", "b"]]),
        ({None: -math.inf, Colour.RED: bytearray(b"a")}, {"null": "-Infinity", "red": "YQ=="}),
        ([Tagged(1), date(2026, 1, 2), Decimal("0.10")], [{"type": "Tagged", "size": 1}, "2026-01-02", "0.10"]),
        ("\udcff", "\udcff"),
    ],
)
def test_no_value_is_lost(value, shown):
    """Also those that JSON has no form for."""
    assert strict(json_from_value(value)) == shown


def test_a_path_without_state_is_one_line(tmp_path):
    """It may be missing, an empty directory, or another file."""
    (tmp_path / "file").write_text("text")
    (tmp_path / "empty").mkdir()
    for name in ("missing", "empty", "file"):
        assert name in one_line(invoke("state", tmp_path / name, "--state-machine", f"{__name__}:Counted"))
        assert name in one_line(invoke("history", tmp_path / name))
