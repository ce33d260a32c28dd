"""A refusal names the parameter or the field, and the classes, as the user wrote them."""

import msgspec
import pytest

from octopii import CommandError
from octopii.state_machine import ClockDriver
from octopii.version import CLUSTER_VERSION
from tests.typed.edits import load

SOURCE = """
@dataclass
class Box:
    labels: set[str]
class Size(BaseModel):
    code: str = Field(pattern="^a")
class Note(BaseModel):
    extra: dict[str, Any]
class App(TypedStateMachine, transactional=True):
    boxes: dict[str, Box]
    notes: list[Note]
    @command
    def copy(self, note: Note) -> None:
        self.notes += [note, note.model_copy()]
    note = staticmethod(lambda: Note(extra={}))
    @command
    def pack(self, name: str, counts: list[int], size: Size | None = None) -> list[int]:
        return [name]
    @command
    def echo(self, labels: set[str]) -> dict:
        return {"labels": labels}
    @command
    def share(self, labels: set[str]) -> None:
        self.boxes = {"a": Box(labels), "b": Box(labels)}
    bad_size = staticmethod(lambda: Size.model_construct(code="b"))
"""
App = load(SOURCE)


@pytest.mark.parametrize(
    ("arguments", "text"),
    [
        ((1, []), r"name: Expected `str`, got `int`$"),
        (("a", [1, "2"]), r"counts: Expected `int`, got `str` - at `counts\[1\]`$"),
        (("a", [object()]), "counts: Encoding objects of type object"),
        (("a", [1 << 64]), "counts: an integer does not fit"),
        (("a", [], App.bad_size()), "size: "),
    ],
)
def test_a_caller_learns_which_argument_does_not_fit(arguments, text):
    """A path within the argument begins with its name."""
    with pytest.raises(TypeError, match=rf"^App\.pack\(\): {text}"):
        App.pack.encode(*arguments)


@pytest.mark.parametrize(
    ("cluster_version", "end"),
    [(1, ""), (2, ""), (3, ": counts has another type"), (CLUSTER_VERSION, ": counts has another type")],
)
def test_a_node_names_the_argument_from_cluster_version_3_on(cluster_version, end):
    """The text is a replicated result, so that of earlier entries stays."""
    app = load(SOURCE.replace(", size: Size | None = None", ""))()
    ClockDriver(app).set_cluster_version(cluster_version, None)
    with pytest.raises(CommandError, match=f"^pack: the arguments do not match its parameters{end}$"):
        app.apply(msgspec.msgpack.encode(["pack", ["a", ["b"]]]))


@pytest.mark.parametrize(
    ("call", "text"),
    [
        (App.pack.encode("a", []), r"at `result\[0\]`"),
        (App.copy.encode(App.note()), r"one dict \(Note\.extra\) is stored"),
        (App.echo.encode({"a"}), "a set in it"),
        (App.share.encode({"a"}), r"App\.boxes: one set \(Box\.labels\) is stored in two places"),
    ],
)
def test_a_failed_command_names_what_is_wrong(call, text):
    """The text has neither a path of msgspec nor a class of Octopii."""
    with pytest.raises(TypeError, match=text):
        App().apply(call)


@pytest.mark.parametrize("hint", ["Any", "list[Any]", "complex", "Counter"])
def test_an_unsupported_type_is_named_with_the_field_of_its_record(hint):
    """The field of the state alone would not tell where to look."""
    with pytest.raises(TypeError, match=r"App\.outer.*Inner\.value"):
        load(f"""
@dataclass
class Inner:
    value: {hint}
@dataclass
class Outer:
    inner: list[Inner]
class App(TypedStateMachine, transactional=False):
    outer: dict[str, Outer]
""")
