"""`octopii check` reports the mistakes of a class without a cluster."""

import json
import sys

import pytest

from octopii import TypedStateMachine, command
from tests.cli.processes import invoke, one_line

HEAD = """
import os, uuid
from collections import Counter
from dataclasses import dataclass, field
from decimal import Decimal
from typing import Any, NamedTuple
from octopii import TypedStateMachine, command, query
print("imported")
"""

BROKEN = """
class App(TypedStateMachine, transactional=True):
    errors = (ValueError,)
    counts: Counter
    extra: Any = None
    limit: int
    size: int = "large"
    raw: bytearray = bytearray()

    def __init__(self):
        self.cache = {}
        self.counts = Counter()

    @command
    def add(self, name, *more, z: complex, n: int = "1", fine: str = None) -> object: ...
    @command
    def move(self, to: "Unknown"): ...
    @query
    async def look(self): ...
"""

PROBLEMS = [
    "App.errors",
    "App.counts: a Counter needs item types",
    "App.extra is declared as Any",
    "App.limit has no value",
    "App.size cannot hold 'large'",
    "App.raw cannot be part of a transaction",
    "App does not declare cache",
    "parameter name needs a type annotation",
    "*more is not supported",
    "z cannot be encoded",
    "n has a default of another type",
    "the return type cannot be encoded",
    "name 'Unknown' is not defined",
    "cannot be async",
    "a query needs a return annotation",
]

SHOP = """
class Place(NamedTuple):
    row: int

@dataclass
class Item:
    place: Place
    parts: list["Item"] = field(default_factory=list)

class App(TypedStateMachine, transactional=True):
    items: dict[str, Item]
    sold: list[Item]

    @command
    def add(self, name: str, item: Item, count: int):
        print("added")
        for number in range(count):
            self.items[f"{name}-{number}"] = Item(item.place)

    @command
    def sell(self, key: str):
        item = self.items[key]
        self.sold.append(Item(item.place))

    @query
    def report(self) -> dict:
        return {"sold": len(self.sold)}
"""


@pytest.fixture
def check(tmp_path, monkeypatch):
    """Return what checks the class `App` of a source text, and returns the exit code and the lines."""

    def run(source, *options):
        (tmp_path / "checked_app.py").write_text(HEAD + source)
        monkeypatch.syspath_prepend(tmp_path)
        ran = invoke("check", "checked_app:App", *options, cwd=tmp_path)
        assert not (tmp_path / ".hypothesis").exists()
        return ran.returncode, ran.stdout.decode().splitlines()

    yield run
    sys.modules.pop("checked_app", None)


def test_all_problems_are_reported_at_once(check):
    """Each has one line, also those that would end the import or show only in a call. Other classes still raise."""
    code, (*lines, last) = check(BROKEN, "--run")
    assert [sum(text in line for line in lines) for text in PROBLEMS] == [1] * len(PROBLEMS), lines
    assert (code, last) == (1, f"checked_app:App: {len(PROBLEMS)} problems found")
    with pytest.raises(TypeError, match="needs a type annotation"):

        class Other(TypedStateMachine, transactional=False):
            @command
            def add(self, name): ...


def test_each_bad_field_of_a_record_is_reported(check):
    """This holds for the state, for parameters and for results. Only the state cannot hold `Any`."""
    code, (*lines, _) = check("""
from pathlib import Path
@dataclass
class R:
    p: Path
    q: complex
    r: Path
    s: Any
class App(TypedStateMachine, transactional=False):
    rows: list[R]
    @command
    def echo(self, row: R) -> R: ...
""")
    assert (code, [sum(f"R.{name} " in line for line in lines) for name in "pqrs"]) == (1, [3, 3, 3, 1]), lines
    assert len(lines) == 10


def test_each_container_of_a_record_without_item_types_is_reported(check):
    """These are found earlier than unsupported classes."""
    record = "@dataclass\nclass R:\n    p: Counter\n    q: Counter\n"
    _, lines = check(f"{record}class App(TypedStateMachine, transactional=False):\n    rows: list[R]")
    assert [sum(f"R.{name}: Counter needs" in line for line in lines) for name in "pq"] == [1, 1], lines


def test_a_correct_class_has_no_problems(check):
    """What its module prints is not part of the report."""
    assert check(SHOP) == (0, ["checked_app:App: no problems found"])
    assert check(SHOP, "--json") == (0, ['{"problems": [], "warnings": []}'])


PLAIN = SHOP.replace("transactional=True", "transactional=False")


def test_a_class_that_is_not_transactional_gets_a_warning(check):
    """The exit code stays 0, also with JSON."""
    code, (warning, last) = check(PLAIN)
    assert (code, last) == (0, "checked_app:App: no problems found; mind the warnings")
    assert warning.endswith("derive the class from octopii.Replicated, or give it transactional=True")
    code, (line,) = check(PLAIN, "--json")
    assert (code, json.loads(line)) == (0, {"problems": [], "warnings": [warning.removeprefix("warning: ")]})


def test_a_class_that_has_not_chosen_is_a_problem(check):
    code, lines = check(PLAIN.replace(", transactional=False", ""))
    assert code == 1
    assert "App has to choose" in lines[0]


def test_a_class_with_a_transactional_base_gets_no_warning(check):
    """`Replicated` is the remedy that the warning names."""
    source = PLAIN.replace(
        "class App(TypedStateMachine, transactional=False)", "from octopii import Replicated\nclass App(Replicated)"
    )
    assert check(source) == (0, ["checked_app:App: no problems found"])


def test_each_typed_part_gets_one_warning(check):
    """Shards share theirs, and a database has none."""
    source = PLAIN.replace("class App", "class Shop")
    code, (warning, _) = check(f"""{source}
from octopii.machines import CompositeStateMachine, ShardedStateMachine
from octopii.sql import SqliteStateMachine
class App(CompositeStateMachine):
    def __init__(self):
        super().__init__({{"db": SqliteStateMachine, "shops": lambda: ShardedStateMachine(shards=2, factory=Shop)}})
""")
    assert (code, warning.startswith("warning: a command of Shop ")) == (0, True)


OWN_SNAPSHOT = """
    def __init__(self): self.raw = b""
    def snapshot(self): return self.raw
    def restore(self, data): self.raw = bytes(data)
"""


@pytest.mark.parametrize(
    ("body", "obstacle", "corrected"),
    [
        ("raw: bytearray = bytearray()", "first change App.raw: a bytearray", "raw: bytes = b''"),
        (OWN_SNAPSHOT, "every attribute then needs an annotation", f"raw: bytes{OWN_SNAPSHOT}"),
    ],
    ids=["bytearray", "own snapshot"],
)
def test_what_prevents_transactions_is_named(check, body, obstacle, corrected):
    """A class that follows the whole advice passes."""
    code, (warning, _) = check(f"class App(TypedStateMachine, transactional=False):\n    {body}")
    assert (code, obstacle in warning) == (0, True)
    del sys.modules["checked_app"]
    source = f"class App(TypedStateMachine, transactional=True):\n    {corrected}"
    assert check(source) == (0, ["checked_app:App: no problems found"])


@pytest.mark.parametrize(
    ("head", "default"),
    [
        ("@dataclass\nclass Row:", "field(default_factory={})"),
        ("import msgspec\nclass Row(msgspec.Struct):", "msgspec.field(default_factory={})"),
        ("import pydantic\nclass Row(pydantic.BaseModel):", "pydantic.Field(default_factory={})"),
        ("import pydantic\n@pydantic.dataclasses.dataclass\nclass Row:", "pydantic.Field(default_factory={})"),
    ],
    ids=["dataclass", "msgspec", "pydantic", "pydantic dataclass"],
)
def test_a_default_factory_that_varies_gets_a_warning(check, head, default):
    """Each such field of a nested record is named once. Constant defaults are not, even if they look like a time."""
    code, (*lines, _) = check(f"""
import time
from datetime import datetime
{head}
    at: datetime = {default.format("datetime.now")}
    key: uuid.UUID = {default.format("uuid.uuid4")}
    seconds: float = {default.format("time.time")}
    tags: list[str] = {default.format("lambda: print('called') or ['new']")}
    limit: int = 2_000_000_000
@dataclass
class Page:
    rows: list[Row]
class App(TypedStateMachine, transactional=True):
    pages: dict[str, Page]
    last: Row | None = None
""")
    starts = [f"warning: the default of Row.{name}" for name in ("at", "key", "seconds")]
    assert (code, [line.partition(" may differ")[0] for line in lines]) == (0, starts)


def test_an_initial_value_that_is_reset_is_a_problem(check):
    """A node only warns of it."""
    code, lines = check("""
@dataclass
class Account:
    left: int = field(init=False, compare=False)
    def __post_init__(self): self.left = 100

class App(TypedStateMachine, transactional=False):
    account: Account
    def __init__(self):
        account = Account()
        account.left = 40
        self.account = account
""")
    assert (code, len(lines)) == (1, 2)
    assert "the initial state: App.account: Account.left would be changed" in lines[0]


def test_text_of_the_class_cannot_control_the_terminal(check):
    """An exception of `__init__` is a problem, in one line."""
    code, lines = check(
        "class App(TypedStateMachine, transactional=False):\n    def __init__(self): raise ValueError('a\\x1b[2J\\nb')"
    )
    assert (code, len(lines)) == (1, 2)
    assert lines[0].startswith("problem: App() raised ValueError: a")
    assert lines[0].isprintable()


@pytest.mark.parametrize(
    ("arguments", "text"),
    [(["no_such_module:App"], "cannot import"), (["octopii.machines:KvStateMachine", "--run"], "needs typed methods")],
)
def test_what_cannot_be_checked_is_a_usage_error(arguments, text):
    """It is not mistaken for a problem of the class."""
    ran = invoke("check", *arguments)
    assert (ran.returncode, text in one_line(ran)) == (2, True)


@pytest.mark.integration
def test_generated_calls_pass_with_a_correct_class(check):
    """No warning says that a method was left out, although `sell` needs a key that `add` has made up."""
    assert check(SHOP, "--run") == (0, ["checked_app:App: no problems found"])


@pytest.mark.integration
def test_generated_calls_find_what_no_annotation_shows(check):
    """One run reports a shared object, a result that would change, a random number, and what it could not reach."""
    source = SHOP.replace("append(Item(item.place))", "append(item)").replace("len(self.sold)", "Decimal(1)")
    source += "    @command\n    def ticket(self) -> str: return str(uuid.uuid4())\n"
    source += "    @command\n    def never(self): raise KeyError\n"
    code, lines = check(source, "--run")
    assert (code, lines[-1]) == (1, "checked_app:App: 3 problems found")
    for start, text in [
        ("problem: sell(key='", "stored in two places"),
        ("problem: report()", "a Decimal in it"),
        ("problem: ticket() is not deterministic", "random numbers"),
        ("warning: never()", "no generated call succeeded"),
    ]:
        assert any(line.startswith(start) and text in line for line in lines), lines


@pytest.mark.integration
def test_a_method_that_never_succeeds_is_reported_with_its_exception(check):
    """The exception may be a mistake that fails every real call too, such as an INSERT that lacks a new column."""
    _, lines = check(SHOP + "    @command\n    def never(self): raise LookupError('4 columns but 3 values')\n", "--run")
    (line,) = [line for line in lines if line.startswith("warning: never()")]
    assert line.endswith("LookupError: 4 columns but 3 values")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("body", "timeout", "text"),
    [
        ("import time; time.sleep(600)", "2s", ": stopped after 2 s"),
        ("os._exit(3)", "2m", "problem: go(): the process ended with exit code 3"),
        ("pass\n    def compact(self): {}['a']", "2m", "problem: compact() raised KeyError: 'a'"),
    ],
)
def test_a_trial_that_cannot_finish_names_the_cause(check, body, timeout, text):
    """The command itself survives an endless call, and one that ends its process."""
    source = f"class App(TypedStateMachine, transactional=False):\n    @command\n    def go(self): {body}\n"
    source += "    @command\n    def other(self): pass\n"
    code, lines = check(source, "--run", "--timeout", timeout)
    assert (code, text in lines[0], len(lines)) == (1, True, 2), lines


@pytest.mark.integration
def test_a_lost_error_class_and_a_wrong_clock_are_warnings(check):
    """The exit code stays 0."""
    source = """
from octopii import CommandError
class Closed(CommandError): ...
class App(TypedStateMachine, transactional=False):
    @command
    def buy(self) -> None: raise Closed
    def next_wakeup(self): return self.clock.now() + 60
"""
    code, lines = check(source, "--run")
    assert code == 0
    assert lines[0].startswith("warning: next_wakeup() returned a time that is decades away")
    assert lines[1].startswith("warning: callers cannot catch Closed")


ON_BYTES = """
import json
from octopii import StateMachine
class App(StateMachine):
    def __init__(self): self.tasks = {"1": "first"}
    def apply(self, command): return b""
    def digest(self): return repr(self.tasks).encode()
    def snapshot(self): return json.dumps(self.tasks).encode()
    def restore(self, data):
        print(self.scratch_dir)
        self.tasks = json.loads(bytes(data))
"""


def test_a_restore_that_takes_no_memoryview_is_a_problem(check):
    """No node could restart with it. The report names the remedy."""
    code, lines = check(ON_BYTES.replace("bytes(data)", "data"))
    assert code == 1
    assert lines[0].startswith("problem: restore() raised TypeError")
    assert "bytes(data)" in lines[0]


def test_a_correct_restore_passes_without_a_warning(check):
    """It has a scratch directory, as on a node, and what it prints is not part of the report."""
    assert check(ON_BYTES) == (0, ["checked_app:App: no problems found"])


@pytest.mark.parametrize(("old", "new"), [('"1"', "1"), ("dumps(self.tasks)", "dumps(max([]))")])
def test_a_fault_of_snapshots_that_a_node_survives_is_a_warning(check, old, new):
    """The restored state has another digest, or `snapshot` raises."""
    code, lines = check(ON_BYTES.replace(old, new))
    assert (code, lines[0].partition(":")[0]) == (0, "warning")


@pytest.mark.parametrize(
    "name",
    [
        "octopii.sql:SqliteStateMachine",
        "octopii.machines:ShardedStateMachine",
        "octopii.machines:KvStateMachine",
        "octopii.machines:TaskQueueStateMachine",
    ],
)
def test_an_included_state_machine_passes(name):
    """Its snapshot can be restored without a node."""
    assert invoke("check", name).stdout.decode() == f"{name}: no problems found\n"


@pytest.mark.parametrize("hint", ["Row", "dict[str, list[Row]]"])
def test_a_type_parameter_in_a_field_is_named(check, hint):
    """The class has no `Any` that its author could look for."""
    _, lines = check(f"""
from typing import Generic, TypeVar
Row = TypeVar("Row")
class Table(TypedStateMachine, Generic[Row]):
    rows: {hint}
class App(Table[int]): ...
""")
    assert "App.rows has the type parameter Row" in lines[0]


def test_an_attribute_that_is_no_state_gets_advice_that_works(check):
    """A logger cannot be declared as a field."""
    _, lines = check("class App(TypedStateMachine, transactional=False):\n    def __init__(self): self.log = object()")
    assert "a class attribute without an annotation, or functools.cached_property" in lines[0]


@pytest.mark.integration
@pytest.mark.parametrize("value", ["uuid.UUID(int=1)", "float('nan')"])
def test_a_wakeup_that_is_no_number_is_blamed_on_its_method(check, value):
    """Neither `compact` nor the command is at fault."""
    source = "class App(TypedStateMachine, transactional=False):\n    @command\n    def go(self): pass\n"
    code, lines = check(f"{source}    def next_wakeup(self): return {value}", "--run")
    assert (code, len(lines)) == (1, 2)
    assert lines[0].startswith("problem: next_wakeup() has to return seconds")


@pytest.mark.integration
@pytest.mark.parametrize(
    ("declaration", "body", "code", "kind"),
    [
        ("key: str\n    def __init__(self): self.key = uuid.uuid4().hex", "pass", 1, "problem"),
        ("key: float = time.time()", "pass", 1, "problem"),
        ("key: float\n    def __init__(self): self.key = time.time()", "self.key = 0.0", 0, "warning"),
    ],
)
def test_an_initial_value_that_differs_is_named(check, declaration, body, code, kind):
    """No command is blamed. If the first command hides the difference, the check passes, as it always has."""
    source = f"import time\nclass App(TypedStateMachine, transactional=True):\n    count: int = 0\n    {declaration}\n"
    found, lines = check(f"{source}    @command\n    def go(self): {body}", "--run")
    assert (found, len(lines)) == (code, 2)
    assert lines[0].startswith(f"{kind}: the initial value of App.key differs")


MIGRATING = """
import enum
from octopii import Replicated, migrates
{enum}
class App(Replicated):
    snapshot_version = 2
    orders: list[{item}]

    @migrates(from_version=1, {options})
    def convert(self, state):
        return state
"""
STATUS = "Status = enum.Enum('Status', ['PAID'])"


@pytest.mark.parametrize("item", ["Status", "int"], ids=["stored", "no longer stored"])
def test_a_migration_that_may_get_an_enum_has_a_warning_with_both_choices(check, item):
    code, lines = check(MIGRATING.format(enum=STATUS, item=item, options=""))
    assert code == 0
    assert "App.convert() if the old state has an enum: add enums=[Status] to its @migrates" in lines[0]
    assert 'enums="names"' in lines[0]


@pytest.mark.parametrize(
    ("enum", "options"), [(STATUS, "enums=[Status]"), (STATUS, "enums='names'"), (STATUS, "enums=[]"), ("", "")]
)
def test_a_migration_that_has_chosen_or_has_no_enum_has_no_warning(check, enum, options):
    assert check(MIGRATING.format(enum=enum, item="int", options=options)) == (
        0,
        ["checked_app:App: no problems found"],
    )


def test_script_that_loses_an_index_is_a_warning(check):
    """It may have run long ago."""
    code, (line, _) = check("""
from octopii import sql
class App(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE t (a); CREATE INDEX i ON t (a)", "DROP TABLE t; CREATE TABLE t (a NOT NULL)")
""")
    assert (code, line.partition(": let")[0]) == (0, "warning: App.schema[1] loses the index i of t")
