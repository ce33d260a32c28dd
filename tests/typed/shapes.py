"""The source of classes with each kind of stored type, and harmful and harmless edits of them."""

from tests.typed.edits import edited


def app(types, field):
    return f"{types}\nclass App(TypedStateMachine, transactional=False):\n    x: {field}"


def record(head, value="Rec(1, 2)"):
    return app(f"{head}\n    a: int\n    b: int = 0\n    pass", f"list[Rec] = [{value}]")


def simple(annotation, value):
    return app("", f"{annotation} = {value}")


DATACLASS = record("@dataclass\nclass Rec:")
STRUCT = record("class Rec(Struct):")
ARRAY = record("class Rec(Struct, array_like=True):")
TUPLE = record("class Rec(NamedTuple):")
SPARSE = record("class Rec(Struct, omit_defaults=True):", "Rec(1)")
MODEL = record("class Rec(BaseModel):", "Rec(a=1, b=2)")
DICT = app("class Rec(TypedDict):\n    a: int\n    b: int\n    pass", "list[Rec] = [dict(a=1, b=2)]")
TAGGED = app("class A(Struct, tag=True):\n    n: int\nclass B(Struct, tag=True):\n    m: int", "A | B = B(1)")
MODELS = app("class A(BaseModel):\n    n: int\nclass B(BaseModel):\n    m: int", "A | B = B(m=1)")
ENUM = app("class E(Enum):\n    OPEN = auto()\n    FROZEN = auto()\n    pass", "E = E(2)")
VALUES = edited(ENUM, "pass", "pass\nclass M(BaseModel, use_enum_values=True):\n    e: E", "E = E(2)", "list[M]")
TEXT_ENUM = app("class E(Enum):\n    OPEN = 'o'\n    FROZEN = 'f'", "E = E('f')")
FLAG = app("class E(Flag):\n    R = auto()\n    W = auto()\n    pass\n    ALL = R | W", "E = E(2)")
KEY = app("@dataclass(frozen=True)\nclass Key:\n    a: int = 0", "dict[Key, int] = {Key(1): 1}")
GENERIC = app(
    "class E(Enum):\n    A = 1\n@dataclass\nclass Box(Generic[T]):\n    item: T",
    "tuple[Box[int], Box[E]] | None = None",
)
TREE = app("@dataclass\nclass Tree:\n    children: 'list[Tree]'\n    size: int = 0", "Tree = Tree([Tree([], 1)], 2)")

ADD = ("pass", "c: int = 5")
SWAP = ("a: int\n    b: int = 0", "b: int\n    a: int = 0")
RENAME = ("b: int", "c: int")

HARMFUL = [
    *((each, RENAME, "Rec.b is missing") for each in (DATACLASS, STRUCT, ARRAY, TUPLE, MODEL)),
    *((each, SWAP, "Rec.a has moved from position 0 to 1") for each in (ARRAY, TUPLE)),
    (DICT, (*RENAME, "b=2", "c=2"), "Rec.b is missing; Rec.c is new and has no default"),
    (DATACLASS, ("a: int", "a: int; z: int", "(1, 2)", "(1, 2, 3)"), "Rec.z is new and has no default"),
    (ARRAY, ("b: int", "z: int = 0; b: int"), "Rec.b has moved from position 1 to 2"),
    (STRUCT, ("Struct)", "Struct, rename='upper')"), "Rec.a has moved from the key 'a' to 'A'"),
    (STRUCT, ("Struct)", "Struct, array_like=True)"), "Rec was stored by name, and is no longer"),
    (SPARSE, ("= 0", "= 1"), "Rec.b has another default"),
    (SPARSE, ("= 0", "= 1", ", omit_defaults=True", ""), "Rec.b has another default"),
    (TAGGED, ("B", "C"), "App.x has no class with the tag type='B'"),
    (TAGGED, ("m: int", "k: int"), "B.m is missing"),
    (MODELS, ("A | B", "B"), "has no class with the tag $type='A'"),
    (edited(MODELS, "A | B", "B"), ("x: B", "x: A | B"), "B was stored without a tag"),
    (ENUM, ("OPEN =", "NEW = auto(); OPEN ="), "E.OPEN was 1, and is now 2; E.FROZEN was 2, and is now 3"),
    (ENUM, ("FROZEN", "CLOSED"), "E.FROZEN is missing"),
    (TEXT_ENUM, ("OPEN = 'o'", "OPEN = 'f'", "FROZEN = 'f'", "FROZEN = 'o'"), "E.OPEN was 'o', and is now 'f'"),
    (FLAG, ("R = auto()", "X = auto(); R = auto()"), "E.R was 1, and is now 2"),
    (VALUES, ("OPEN =", "NEW = auto(); OPEN ="), "E.OPEN was 1, and is now 2"),
    (KEY, ("a: int", "b: int"), "Key.a is missing"),
    (GENERIC, ("A = 1", "A = 2"), "E.A was 1, and is now 2"),
    (TREE, ("size", "weight"), "Tree.size is missing"),
    (simple("list[int]", "[1, 1]"), ("list[int] = [1, 1]", "set[int]"), "App.x was list[int], and is now set[int]"),
    (simple("int | None", "1"), (" | None", ""), "App.x was int | None, and is now int"),
    (simple("dict[str, list[str]]", "{}"), ("list[str]", "list[UUID]"), "an item of App.x was str, and is now UUID"),
    (simple("Literal['a', 'b']", "'a'"), (", 'b'", ""), "and is now Literal['a']"),
    (simple("int", "1"), ("x:", "y:"), "the snapshot has a field 'x', which App does not declare"),
]

HARMLESS = [
    *((each, ADD) for each in (DATACLASS, STRUCT, ARRAY, TUPLE, MODEL, SPARSE)),
    *((each, SWAP) for each in (DATACLASS, STRUCT, MODEL)),
    *((each, ("Rec", "Other", "= 0", "= 7")) for each in (DATACLASS, STRUCT, ARRAY, TUPLE, MODEL)),
    (DICT, ("pass", "c: NotRequired[int]")),
    (DATACLASS, ("@dataclass\nclass Rec:", "class Rec(BaseModel):", "Rec(1, 2)", "")),
    (MODEL, ("class Rec(BaseModel):", "@dataclass\nclass Rec:")),
    (ARRAY, ("Struct, array_like=True", "NamedTuple")),
    (STRUCT, ("b: int = 0", "c: int = struct_field(default=0, name='b')")),
    (SPARSE, (", omit_defaults=True", "")),
    (TAGGED, ("class B(Struct, tag=True)", "class C(Struct, tag='B')", "A | B = B", "C | A | None = C")),
    (ENUM, ("pass", "CLOSED = auto()")),
    (ENUM, ("FROZEN = auto()", "BLOCKED = 2; FROZEN = 2")),
    (ENUM, ("E = E(2)", "int = 0")),
    (TEXT_ENUM, ("FROZEN", "BLOCKED")),
    (FLAG, ("pass", "X = auto()", "R | W", "R | W | X")),
    (TREE, ("size: int", "size: float | None")),
    (simple("Literal['a', 1]", "'a'"), ("Literal['a', 1]", "str | int")),
    (simple("set[int]", "{1}"), ("set[int] = {1}", "list[int | str]")),
    (simple("dict[str, int]", "{'a': 1}"), ("dict[str, int] = {'a': 1}", "Counter[str]")),
    (simple("tuple[int, int]", "(1, 2)"), ("int, int", "float, ...")),
    (simple("int", "1"), ("x:", "y: str = ''; x:")),
]
