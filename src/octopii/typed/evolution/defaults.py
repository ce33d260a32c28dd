"""The defaults of fields. Only those count that are the same on every node.

Older data gets them for the fields that it lacks. Snapshots record them, so an older class can tell what it would lose.
"""

import re
from collections.abc import Callable, Iterable, Iterator, Mapping
from datetime import date, time
from typing import Any, Final

import msgspec

from octopii.typed.encoding.codec import Codec
from octopii.typed.encoding.pydantic_models import CONSTANT_FACTORIES, declared_factory
from octopii.typed.encoding.records import Constant, Record, record_from_class
from octopii.typed.encoding.sorted_sets import with_sorted_sets
from octopii.typed.encoding.stored_types import encode
from octopii.typed.evolution.shapes import Shape
from octopii.typed.evolution.stored_values import has_slot, slots, visit_encoded

FACTORY_SAMPLES = 16
"""Calls in which a factory has to give the same value. One that tosses a coin passes once in 32,768 times."""

MAX_RECORDED_DEFAULT_BYTES = 4096
"""Each snapshot repeats the defaults. A field with a larger one counts as having none."""

_PRESENT_YEARS: Final = range(2025, 2100)
_PRESENT_SECONDS: Final = (1_735_689_600, 4_102_444_800)
"""The same years in Unix time. A node must not read its own clock to decide."""

_DATE: Final = re.compile(r"(\d{4})-\d\d-\d\d")


def is_varying(factory: Callable[[], Any]) -> bool:
    """Whether a default factory gives different values, or what may be the present time. This calls it."""
    if is_plainly_constant(factory):
        return False
    try:
        if (record := record_from_class(factory)) and any(map(is_varying, record.default_factories().values())):
            return True
        first = factory()
        encoded = encode(with_sorted_sets(first))
        others = (encode(with_sorted_sets(factory())) for _ in range(FACTORY_SAMPLES - 1))
        return _may_be_now(first) or any(each != encoded for each in others)
    except Exception:  # noqa: BLE001  (user code: whoever needs the default gets this error)
        return False


def find_varying_fields(records: Iterable[Record]) -> Iterator[str]:
    """Yield "<class>.<field>" for each default factory of these records that varies. This calls them."""
    for record in records:
        for name, factory in record.default_factories().items():
            if is_varying(declared_factory(factory)):
                yield f"{record.cls.__name__}.{name}"


def is_plainly_constant(factory: Any) -> bool:
    """Whether a default is known to be constant without a call of the user's code."""
    return isinstance(factory, Constant) or getattr(factory, "__origin__", factory) in CONSTANT_FACTORIES


def _may_be_now(value: object) -> bool:
    """A clock with coarse steps gives the same value in all calls."""
    if isinstance(value, dict | list | tuple | set | frozenset):
        return any(map(_may_be_now, value.items() if isinstance(value, dict) else value))
    if isinstance(value, date):
        return value.year in _PRESENT_YEARS
    if isinstance(value, str):
        return (found := _DATE.match(value)) is not None and int(found[1]) in _PRESENT_YEARS
    if isinstance(value, int | float):
        return any(_PRESENT_SECONDS[0] <= each < _PRESENT_SECONDS[1] for each in (value, value / 1000))
    return isinstance(value, time) and value != time.min


class RecordedDefaults(msgspec.Struct, array_like=True, frozen=True):
    """The encoded defaults of a field of the state, and of the fields of its records by node and name."""

    value: bytes = b""
    fields: dict[int, dict[str, bytes]] = {}


def record_defaults(hint: Any, default: Constant | None, records: Mapping[int, Record]) -> RecordedDefaults:
    """Return the constant defaults of a field of the state, given the records in its shape."""
    fields: dict[int, dict[str, bytes]] = {}
    for at, record in records.items():
        for name, factory in record.default_factories().items():
            if encoded := _encode_default(record.hints[name], factory):
                fields.setdefault(at, {})[name] = encoded
    return RecordedDefaults(b"" if default is None else _encode_default(hint, default), fields)


def _encode_default(hint: Any, factory: Callable[[], Any]) -> bytes:
    """Return a default as a snapshot would have it; empty if it varies, is too large or cannot be stored."""
    if is_varying(factory):
        return b""
    try:
        codec = Codec(hint, "")
        encoded = codec.encode(codec.decode(codec.encode(factory())))
    except Exception:  # noqa: BLE001  (user code: an invalid default that is never used must not prevent snapshots)
        return b""
    return encoded if len(encoded) <= MAX_RECORDED_DEFAULT_BYTES else b""


class FactoryFields:
    """The fields within a type whose default factory may vary. It is false if there are none.

    A factory is only called once some data lacks its field. The decoder of a model refuses such data itself.
    """

    def __init__(self, shape: Shape, records: Mapping[int, Record]) -> None:
        self._shape = shape
        self._fields: dict[int, list[tuple[int | str, str, Callable[[], Any]]]] = {}
        self._is_varying: dict[tuple[int, int | str], bool] = {}  # at most one item for each of these fields
        for at, record in records.items():
            factories = record.default_factories()
            for slot, field in zip(slots(shape[at]), shape[at].fields, strict=True):
                if field.name in factories and not is_plainly_constant(factory := factories[field.name]):
                    self._fields.setdefault(at, []).append((slot, f"{shape[at].name}.{field.name}", factory))

    def __bool__(self) -> bool:
        return bool(self._fields)

    def find_lacking(self, data: bytes | msgspec.Raw, depth: int = 0) -> str:
        """Return the end of a sentence that says which such field an encoded value lacks; empty if it lacks none.

        `depth` is the length of the path, for a block of a snapshot.
        """
        found: list[str] = []

        def visit(at: int, value: Any) -> Any:
            for slot, label, factory in () if found else self._fields.get(at, ()):
                if not has_slot(value, slot):
                    if (at, slot) not in self._is_varying:
                        self._is_varying[at, slot] = is_varying(factory)
                    if self._is_varying[at, slot]:
                        found.append(label)
            return value

        visit_encoded(data, self._shape, depth, visit)
        return f"has no value for {found[0]}, whose default factory may give each node another one" if found else ""
