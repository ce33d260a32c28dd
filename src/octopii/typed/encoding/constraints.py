"""The constraints of pydantic outside its models, such as `PositiveInt`. `Codec` ignores them there.

Callers check the bounds of a parameter, and a transaction those of what it stores (fields/bounds.py). Any other bounds
cause a warning. So do the constraints that are no bounds, such as `UUID4`.
"""

import contextlib
from collections.abc import Callable
from typing import Any, Final, NamedTuple, Union

from msgspec import Meta

from octopii.typed.encoding.codec import Codec
from octopii.typed.encoding.hints import Hint, annotate, split_hint
from octopii.typed.encoding.pydantic_fields import find_constraints, find_other_constraints
from octopii.typed.encoding.pydantic_models import is_model, is_pydantic_dataclass
from octopii.typed.encoding.records import record_from_class
from octopii.typed.encoding.stored_types import BoundedDeque
from octopii.typed.leniency import warn_once

_BROKEN_BOUNDS = (
    "_than",
    "_than_equal",
    "too_short",
    "too_long",
    "multiple_of",
    "pattern_mismatch",
    "_digits",
    "_places",
    "finite_number",
)
"""How the types of these errors of pydantic end. Its other errors may concern a value that it has parsed before."""

_SUBSTITUTES: Final = {
    "gt": ("gt", "ge"), "ge": ("gt", "ge"), "lt": ("lt", "le"), "le": ("lt", "le"), "multiple_of": ("multiple_of",),
    "min_length": ("min_length",), "max_length": ("max_length",), "pattern": ("pattern",),
}  # fmt: skip
"""For a constraint of pydantic, the options of a `Meta` beside it that take its place."""

_META_CONSTRAINTS: Final = (*_SUBSTITUTES, "tz")
"""Each of these takes the place of a constraint for which `Meta` has no equivalent."""


def has_unenforced_constraints(hint: Any) -> bool:
    """Whether a hint has constraints of pydantic outside any record, and no `Meta` takes their place."""
    return has_bounds(hint) or _has_uncheckable_constraints(hint)


def _has_uncheckable_constraints(hint: Any) -> bool:
    """Whether there are constraints that not even callers check: those that are no bounds, or are beside a `Meta`."""
    _, arguments, metadata = split_hint(hint)
    metas = [each for each in metadata if isinstance(each, Meta)]
    names = find_other_constraints(metadata)
    if metas:
        bounds = find_constraints(metadata).items()
        names += [name for name, limit in bounds if (name, limit) != ("min_length", 0)]  # `conlist` always has that
    is_own = not all(_is_replaced(name, metas) for name in names)
    return is_own or any(map(_has_uncheckable_constraints, arguments))


def _is_replaced(name: str, metas: list[Meta]) -> bool:
    options = _SUBSTITUTES.get(name, _META_CONSTRAINTS)
    return any(getattr(meta, option) is not None for meta in metas for option in options)


def has_bounds(hint: Any) -> bool:
    """Whether a hint has bounds of pydantic outside any record, without a `Meta` beside them."""
    _, arguments, metadata = split_hint(hint)
    is_own = bool(find_constraints(metadata)) and not any(isinstance(each, Meta) for each in metadata)
    return is_own or any(map(has_bounds, arguments))


def warn_of_ignored(where: str) -> None:
    """Say that the constraints of a field or parameter have no effect."""
    warn_once(f"{where} has constraints of pydantic, which are not checked there: use msgspec.Meta")


def _find_records(codec: Codec) -> list[Hint]:
    hints = (split_hint(node.cls) for node in codec.types if hasattr(node, "cls"))
    return [each for each in hints if each.origin is not BoundedDeque]


def warn_of_argument(where: str) -> None:
    """Say that callers ignore the constraints of a record's field. A `Meta` could keep stored records from loading."""
    warn_once(
        f"{where} has constraints of pydantic, which are not checked in an argument: check the value in the method. "
        "A transaction checks the bounds among them only if it stores the record"
    )


def warn_of_records(codec: Codec, warn: Callable[[str], None] = warn_of_ignored) -> None:
    """Warn of the fields with such constraints in the records of a type, unless pydantic checks these records."""
    for cls, arguments, _ in _find_records(codec):
        if not is_pydantic_dataclass(cls) and (record := record_from_class(cls, arguments)):
            for name in (name for name, hint in record.hints.items() if has_unenforced_constraints(hint)):
                warn(f"{cls.__name__}.{name}")


class StoredBounds(NamedTuple):
    """The `bounds` that a stored value has to meet, and what else its type declares."""

    bounds: dict[str, Any]
    has_others: bool
    """Whether it has constraints that are no bounds."""
    has_dropped: bool
    """Whether it has bounds that are left out, because a validator follows them."""


def stored_bounds(metadata: tuple[Any, ...]) -> StoredBounds:
    """Return the bounds of a stored value with this metadata."""
    metas = [each for each in metadata if isinstance(each, Meta)]
    has_others = not all(_is_replaced(name, metas) for name in find_other_constraints(metadata))
    has_dropped = False
    bounds: dict[str, Any] = {}
    for item in metadata:
        bounds |= {
            name: limit
            for name, limit in find_constraints([item]).items()
            if (name, limit) != ("min_length", 0)  # `conlist` always has that
            if not (name in _SUBSTITUTES and _is_replaced(name, metas))
        }
        # Pydantic checks the bounds so far before this item converts the value, so the result need not meet them.
        if bounds and _may_convert_afterwards(item):
            bounds = {}
            has_dropped = True
    return StoredBounds(bounds, has_others, has_dropped)


def _may_convert_afterwards(item: Any) -> bool:
    """Whether an item of metadata may change a value that has passed the checks of the items before it."""
    if not {"to_lower", "to_upper"}.isdisjoint(find_other_constraints([item])):
        return True
    if find_constraints([item]) or find_other_constraints([item]) or not hasattr(item, "__get_pydantic_core_schema__"):
        return False
    import pydantic

    return _is_validator(item) and not isinstance(item, pydantic.BeforeValidator)


def bounds_check(options: list[tuple[Any, dict[str, Any]]], where: str) -> Callable[[Any], bool] | None:
    """Return whether a value meets none of these types with their bounds. None if pydantic cannot check them.

    Raises `TypeError` without pydantic 2: this member would apply a command that fails on the members that have it.
    """
    try:
        from pydantic import Field, TypeAdapter  # noqa: F401  (release 1 lacks the latter)
    except ImportError:  # the bounds are those of `annotated_types`
        raise TypeError(
            f"{where} has bounds that only pydantic can check: install pydantic 2, or use msgspec.Meta in their place"
        ) from None
    hints = tuple(annotate(hint, [Field(**bounds)] if bounds else []) for hint, bounds in options)
    adapters = _create_adapters(Union[hints])  # noqa: UP007
    return (lambda value: bool(_validate(adapters, value).broken_bound)) if adapters else None


def constraint_check(hint: Any, codec: Codec, where: str) -> Callable[[Any], str] | None:
    """Return a function that says which bound a value breaks, or returns "". None if there is nothing to check."""
    if _has_uncheckable_constraints(hint):
        warn_of_ignored(where)
    if not has_bounds(hint):
        return None
    if any(is_model(cls) or record_from_class(cls, arguments) for cls, arguments, _ in _find_records(codec)):
        warn_of_ignored(where)  # pydantic would validate the records again, and could refuse valid ones
        return None
    adapters = _create_adapters(hint)
    if not adapters:
        warn_of_ignored(where)
        return None

    def check(value: Any) -> str:
        verdict = _validate(adapters, value)
        if not verdict.is_valid and not verdict.broken_bound:
            warn_of_ignored(where)  # pydantic reports only a value's first error, which may hide a bound
        return verdict.broken_bound

    if not _has_validators(hint):
        return check
    plain_adapters = _create_adapters(_without_validators(hint))

    def check_with_validators(value: Any) -> str:
        # The caller may have run the validators already, and a second run may convert a valid value to an invalid one.
        # The run without them comes first, because they may change the value in place.
        plain = _validate(plain_adapters, value)
        declared = _validate(adapters, value)
        if declared.broken_bound:
            return "" if plain.is_valid else plain.broken_bound or declared.broken_bound
        # The method gets the value as it was sent, even if a validator would have brought it within its bounds.
        has_failed = not declared.is_valid and not declared.is_decoded_twice
        if has_failed or not plain.is_valid:
            warn_of_ignored(where)
        return ""

    return check_with_validators


class _Verdict(NamedTuple):
    """What pydantic says of a value. `broken_bound` is its message, if a bound is among the errors."""

    is_valid: bool
    broken_bound: str = ""
    is_decoded_twice: bool = False
    """Whether its only complaint is that the value of a type such as `Base64Bytes` is no longer encoded."""


_VALID: Final = _Verdict(is_valid=True)


def _create_adapters(hint: Any) -> list[Any]:
    """Return the `TypeAdapter`s to try in turn; none if pydantic cannot check the hint."""
    try:
        import pydantic

        config = pydantic.ConfigDict(arbitrary_types_allowed=True)
        adapters = [pydantic.TypeAdapter(hint, config=config)]
    except Exception:  # noqa: BLE001  (such as a pattern that it cannot compile; valid calls have to go on)
        return []
    # By default, pydantic refuses an infinite `Decimal` that meets its bounds. With a limit of digits, it has to.
    # The default adapter decides if the lenient one fails, as it does when it compares NaN with a bound in Python.
    with contextlib.suppress(Exception):
        adapters.insert(0, pydantic.TypeAdapter(hint, config=config | {"allow_inf_nan": True}))
    return adapters


def _validate(adapters: list[Any], value: Any) -> _Verdict:
    import pydantic

    for adapter in adapters:
        try:
            adapter.validate_python(value)
        except pydantic.ValidationError as error:
            errors = error.errors()
            return _Verdict(
                is_valid=False,
                broken_bound=next((each["msg"] for each in errors if each["type"].endswith(_BROKEN_BOUNDS)), ""),
                is_decoded_twice=all(each["type"] == "base64_decode" for each in errors),
            )
        except Exception:  # noqa: BLE001  (a validator of the user may expect the raw input of a request)
            continue
        return _VALID
    return _Verdict(is_valid=False)


def _is_validator(item: Any) -> bool:
    """Whether an item of metadata may run code on a value, as `BeforeValidator` and `EncodedBytes` do."""
    import pydantic

    is_serializer = isinstance(item, pydantic.PlainSerializer | pydantic.WrapSerializer)
    return hasattr(item, "__get_pydantic_core_schema__") and not is_serializer


def _has_validators(hint: Any) -> bool:
    _, arguments, metadata = split_hint(hint)
    return any(map(_is_validator, metadata)) or any(map(_has_validators, arguments))


def _without_validators(hint: Any) -> Any:
    """Return a hint whose validators do nothing. If they were removed, a bound after one would replace one before."""
    import pydantic

    if not _has_validators(hint):
        return hint
    origin, arguments, metadata = split_hint(hint)
    bare = origin[tuple(map(_without_validators, arguments))] if arguments else origin
    idle = pydantic.AfterValidator(lambda value: value)
    return annotate(bare, [idle if _is_validator(each) else each for each in metadata])
