"""Translates the type and the constraints of a pydantic field to a hint for `Codec`.

Only what depends on the value alone is kept. Validators, serializers and demands such as `FutureDate` are dropped.
The functions here run only for models, so the user has imported pydantic.
"""

from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable, Iterable, Mapping
from datetime import date, datetime
from enum import Enum
from typing import Annotated, Any, Literal, Union

import msgspec
from msgspec import Meta

from octopii.typed.encoding.hints import Conversion, annotate, split_hint

_BOUNDS = ("gt", "ge", "lt", "le")
_LENGTHS = ("min_length", "max_length")
_CONSTRAINTS = (*_BOUNDS, *_LENGTHS, "multiple_of", "pattern", "max_digits", "decimal_places", "allow_inf_nan")

_OTHER_OPTIONS = ("ascii_only", "strip_whitespace", "to_lower", "to_upper")
_OTHER_CLASSES = (
    "Predicate", "Not", "Timezone", "UuidVersion", "AwareDatetime", "NaiveDatetime", "PastDatetime", "FutureDatetime",
    "PastDate", "FutureDate",
)  # fmt: skip
"""The constraints that are no bounds. `IsDigit`, `LowerCase`, `IsFinite` and the like are each a `Predicate`."""

_CONTAINERS: dict[Any, tuple[Any, ...]] = {
    list: (Any,), set: (Any,), frozenset: (Any,), deque: (Any,), tuple: (Any, ...), Counter: (Any,),
    dict: (Any, Any), defaultdict: (Any, Any), OrderedDict: (Any, Any),
}  # fmt: skip
"""The containers, and their item types where a hint has none."""

_VALUE_TYPES: dict[str, Any] = {
    "AwareDatetime": Annotated[datetime, Meta(tz=True)], "NaiveDatetime": Annotated[datetime, Meta(tz=False)],
    "PastDatetime": datetime, "FutureDatetime": datetime, "PastDate": date, "FutureDate": date, "JsonValue": Any,
    "EmailStr": Annotated[str, Conversion(str, None, None, r"^[abc]@example\.com\Z")],
}  # fmt: skip
"""Types of pydantic whose values have another type."""

_SECRETS = {"SecretStr": str, "SecretBytes": bytes}


def _require_restorable(value: Any) -> Any:
    if msgspec.msgpack.decode(msgspec.msgpack.encode(value)) != value:
        raise TypeError(f"this {type(value).__name__} would not be restored as it is without a type; declare the type")
    return value


UNTYPED: Any = Annotated[Any, Conversion(Any, _require_restorable, None)]
"""`Any` within a model. It takes the values that MessagePack restores without knowing their type."""


def field_hint(annotation: Any, outer: Iterable[Any], config: Mapping[str, Any]) -> Any:
    """Return the hint for an annotation with the metadata `outer`, in a model with this `model_config`.

    msgspec does not know secrets, URLs, IP addresses and paths, so their hints have a `Conversion` to text or bytes.
    """
    origin, arguments, inner = split_hint(_VALUE_TYPES.get(_pydantic_name(annotation), annotation))
    metadata = [*inner, *outer]
    name = _pydantic_name(origin)
    if name in _VALUE_TYPES:
        # The type was inside a wrapper, as in `Annotated[AwareDatetime, ...]`, so the lookup above has missed it.
        return field_hint(origin, metadata, config)

    if origin is Union:
        # The constraints of a union apply to each of its members, except None.
        members = tuple(one if one is type(None) else field_hint(one, metadata, config) for one in arguments)
        return Union[members]  # noqa: UP007
    if origin is Any:
        return UNTYPED
    if name in _SECRETS:
        stored = field_hint(_SECRETS[name], metadata, {})
        return _converted(origin, stored, dump=origin.get_secret_value, load=origin)
    if name.endswith(("Url", "Dsn")):
        return _as_text(origin, metadata, examples=r"^https://example\.com/[abc]\Z")
    if name.startswith("IPvAny") or _package(origin) in ("ipaddress", "pathlib"):
        return _as_text(origin, metadata, examples=None)
    if isinstance(origin, type) and issubclass(origin, Enum) and config.get("use_enum_values"):
        # Such a model holds the value of a member instead of the member. The enum stays in the metadata, because the
        # shape of the type needs the names of the members.
        values = tuple(member.value for member in origin)
        return annotate(Literal[values], [origin])

    if origin in _CONTAINERS:
        # The metadata constrains the container itself, so its items get none of it.
        item_types = arguments or _CONTAINERS[origin]
        arguments = tuple(one if one is ... else field_hint(one, (), config) for one in item_types)
    hint = origin[arguments] if arguments else origin
    return _constrained(hint, origin, metadata, config)


def _package(thing: Any) -> str:
    return str(getattr(thing, "__module__", "")).partition(".")[0]


def _pydantic_name(thing: Any) -> str:
    is_own = _package(thing) in ("pydantic", "pydantic_core") and not hasattr(thing, "__metadata__")
    return getattr(thing, "__name__", "") if is_own else ""


def is_field_info(value: Any) -> bool:
    """Whether a value is the result of `pydantic.Field`."""
    return any(_pydantic_name(cls) == "FieldInfo" for cls in type(value).__mro__)


def _converted(cls: Any, stored: Any, dump: Callable[[Any], Any], load: Callable[[Any], Any]) -> Any:
    return Annotated[cls, Conversion(stored, lambda value: dump(value) if isinstance(value, cls) else value, load)]


def _as_text(cls: Any, metadata: list[Any], examples: str | None) -> Any:
    """Return the hint of a URL, an IP address or a path."""
    import pydantic

    def dump(value: Any) -> Any:
        return str(value) if _package(type(value)) in ("pydantic_core", "ipaddress", _package(cls)) else value

    adapter = pydantic.TypeAdapter(annotate(cls, [one for one in metadata if isinstance(one, pydantic.UrlConstraints)]))
    return Annotated[cls, Conversion(str, dump, adapter.validate_python, examples)]


def find_constraints(metadata: Iterable[Any]) -> dict[str, Any]:
    """Return the constraints in the metadata by their names in `pydantic.Field`."""
    found: dict[str, Any] = {}
    for one in metadata:
        if _package(type(one)) in ("pydantic", "annotated_types"):
            found |= find_constraints(getattr(one, "metadata", ()))
            found |= {name: getattr(one, name) for name in _CONSTRAINTS if getattr(one, name, None) is not None}
    return found


def find_other_constraints(metadata: Iterable[Any]) -> list[str]:
    """Return the names of the constraints in the metadata that `find_constraints` leaves out."""
    found: list[str] = []
    for one in metadata:
        cls = one if isinstance(one, type) else type(one)
        if _package(cls) in ("pydantic", "annotated_types"):
            found += find_other_constraints(getattr(one, "metadata", ()))
            found += [name for name in _OTHER_OPTIONS if getattr(one, name, None)]
            if cls.__name__ in _OTHER_CLASSES:
                found.append(cls.__name__)
    return found


def _constrained(hint: Any, origin: Any, metadata: list[Any], config: Mapping[str, Any]) -> Any:
    """Add the constraints to a hint. msgspec checks those that mean the same to it, and pydantic the others."""
    import pydantic

    constraints = find_constraints(metadata)
    if origin is str:
        constraints = {name: config[f"str_{name}"] for name in _LENGTHS if config.get(f"str_{name}")} | constraints
    if origin is float and config.get("allow_inf_nan") is False:
        constraints.setdefault("allow_inf_nan", False)
    native = {name: constraints.pop(name) for name in list(constraints) if _is_native(origin, name, constraints[name])}
    for strict, loose in (("gt", "ge"), ("lt", "le")):
        if strict in native and loose in native:  # msgspec takes only one of them
            constraints[loose] = native.pop(loose)
    metas = [one for one in metadata if isinstance(one, Meta)]
    if native:
        metas.append(Meta(**native))
    stored = annotate(hint, metas)
    versions = [one for one in metadata if _pydantic_name(type(one)) == "UuidVersion"]
    if not constraints and not versions:
        examples = next((one.examples for one in metadata if isinstance(one, Conversion)), None)
        return stored if examples is None else Annotated[hint, Conversion(stored, None, None, examples)]
    engine = pydantic.ConfigDict(regex_engine=config.get("regex_engine", "rust-regex"))
    adapter = pydantic.TypeAdapter(annotate(hint, [*versions, pydantic.Field(**constraints)]), config=engine)

    def check(value: Any) -> Any:
        adapter.validate_python(value)
        return value

    pattern = constraints.get("pattern")
    return Annotated[hint, Conversion(stored, None, check, getattr(pattern, "pattern", pattern))]


def _is_native(origin: Any, name: str, limit: Any) -> bool:
    if name in _LENGTHS:
        return origin in (str, bytes) or origin in _CONTAINERS
    is_exact = type(limit) in (int, origin) and origin in (int, float) and abs(limit) < 1 << 53
    return is_exact and (name in _BOUNDS or (name == "multiple_of" and origin is int))
