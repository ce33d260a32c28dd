"""Random record classes as people write them, and a comparison of their values that does not use `==`."""

import dataclasses
import enum
import types
import typing

import msgspec
import pydantic

KINDS = ("dataclass", "slots", "frozen", "struct", "named tuple", "typed dict", "model")
POST_INITS = ("", "validates", "starts", "derives", "scales", "replaces")
"""What `__post_init__` does. With the first two, every value has to arrive."""


class Size(enum.IntEnum):
    SMALL = 1
    LARGE = 2


class Colour(enum.IntEnum):
    RED = 1
    GREEN = 2


@dataclasses.dataclass(frozen=True)
class Part:
    name: str
    used: int = dataclasses.field(default=0, compare=False)


FIELDS = {"key": int, "size": int, "left": int, "colour": Colour, "part": Part, "notes": list[str]}


def assign(record, name, value):
    """Set a field as `__post_init__` does, also in a frozen record."""
    (msgspec.structs.force_setattr if isinstance(record, msgspec.Struct) else object.__setattr__)(record, name, value)


def _methods(rng, post_init):
    def __post_init__(self):  # noqa: N807
        if self.size < 0:
            raise ValueError("negative size")
        if post_init == "starts":
            assign(self, "left", self.size)
        elif post_init == "derives":
            assign(self, "left", len(self.notes))
        elif post_init == "scales":
            assign(self, "left", self.left * 10)
        elif post_init == "replaces":
            assign(self, "part", Part(self.part.name))

    methods = {"__post_init__": __post_init__} if post_init else {}
    if rng.random() < 0.4:
        methods |= _equality_by_key()
    return methods | {"is_done": property(lambda self: not self.left)}


def _equality_by_key():
    return {"__eq__": lambda self, other: self.key == other.key, "__hash__": lambda self: hash(self.key)}


def _dataclass(rng, kind, post_init):
    def field(**options):
        return dataclasses.field(compare=rng.random() < 0.4, **options)

    fields = [
        ("key", int),
        ("size", int, field()),
        ("left", int, field(default=1, init=rng.random() < 0.5)),
        ("colour", Colour, field(default=Colour.RED)),
        ("part", Part, field(default=Part("a"))),
        ("notes", list[str], field(default_factory=list)),
    ]
    options = {"slots": kind == "slots", "frozen": kind == "frozen", "eq": rng.random() < 0.8}
    inherited = rng.randrange(4)
    base = dataclasses.make_dataclass("Base", fields[:inherited], **options)
    namespace = _methods(rng, post_init)
    return dataclasses.make_dataclass("Item", fields[inherited:], bases=(base,), namespace=namespace, **options)


class Family:
    """A random class `cls`, and a way to make its values and others that resemble them."""

    def __init__(self, rng):
        self.kind = kind = rng.choice(KINDS)
        self.post_init = rng.choice(POST_INITS) if kind in KINDS[:4] else ""
        self.is_mutable = kind not in ("frozen", "named tuple")
        if kind == "struct":
            namespace = _methods(rng, self.post_init)
            self.cls = msgspec.defstruct("Item", FIELDS.items(), namespace=namespace, array_like=rng.random() < 0.3)
        elif kind == "named tuple":
            self.cls = typing.NamedTuple("Item", FIELDS.items())
        elif kind == "typed dict":
            self.cls = typing.TypedDict("Item", FIELDS)
        elif kind == "model":
            base = type("Base", (pydantic.BaseModel,), _equality_by_key() if rng.random() < 0.5 else {})
            self.cls = pydantic.create_model("Item", __base__=base, **{name: (t, ...) for name, t in FIELDS.items()})
        else:
            self.cls = _dataclass(rng, kind, self.post_init)
        body = _equality_by_key() if rng.random() < 0.5 and kind not in ("named tuple", "typed dict") else {}
        self._subclass = types.new_class("Special", (self.cls,), exec_body=lambda names: names.update(body))

    def make(self, rng):
        """Return a value, and whether it has to arrive."""
        is_subclass = rng.random() < 0.15 and self.kind != "typed dict"
        cls = self._subclass if is_subclass else self.cls
        values = {"key": 1, "size": 100, "left": 1, "colour": Colour.GREEN, "part": Part("b"), "notes": ["x"]}
        if dataclasses.is_dataclass(cls):
            values = {field.name: values[field.name] for field in dataclasses.fields(cls) if field.init}
        record, is_right = cls(**values), not is_subclass and self.post_init in POST_INITS[:2]
        if rng.random() < 0.6:
            name, value = random_write(rng)
            is_right = is_right and type(value) is not Size
            if self.kind == "named tuple":
                record = record._replace(**{name: value})
            elif self.kind == "frozen":
                assign(record, name, value)
            else:
                write(record, name, value)
        return record, is_right


def random_write(rng):
    """Return a field and a new value for it."""
    return rng.choice(
        [("left", 40), ("size", 7), ("colour", Colour.RED), ("colour", Size.LARGE), ("part", Part("b", 3))]
        + [("notes", ["x", "y"])]
    )


def write(record, name, value):
    """Change a field of a mutable record. A list is changed in place."""
    if name == "notes":
        (record[name] if isinstance(record, dict) else record.notes)[:] = value
    elif isinstance(record, dict):
        record[name] = value
    else:
        setattr(record, name, value)


def describe(value):
    """Return the classes and all fields of a value as text."""
    if isinstance(value, dict):
        return repr(sorted((key, describe(item)) for key, item in value.items()))
    if isinstance(value, list) or type(value) is tuple:
        return repr([describe(item) for item in value])
    if hasattr(value, "key"):
        return f"{type(value).__name__}{[describe(getattr(value, name)) for name in FIELDS]}"
    return repr(value)
