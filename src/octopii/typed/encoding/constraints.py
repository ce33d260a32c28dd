"""The constraints of pydantic outside its models, such as `PositiveInt`. `Codec` ignores them there.

Callers check those of a parameter. To check any other would change what stored commands do, so they cause a warning.
"""

import contextlib
from collections.abc import Callable
from typing import Any

from msgspec import Meta

from octopii.typed.encoding.codec import Codec
from octopii.typed.encoding.hints import Hint, split_hint
from octopii.typed.encoding.pydantic_fields import find_constraints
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


def has_constraints(hint: Any) -> bool:
    """Whether a hint has such constraints outside any record. A `Meta` beside them takes their place."""
    _, arguments, metadata = split_hint(hint)
    is_own = bool(find_constraints(metadata)) and not any(isinstance(each, Meta) for each in metadata)
    return is_own or any(map(has_constraints, arguments))


def warn_of_ignored(where: str) -> None:
    """Say that the constraints of a field or parameter have no effect."""
    warn_once(f"{where} has constraints of pydantic, which are not checked there: use msgspec.Meta")


def _find_records(codec: Codec) -> list[Hint]:
    hints = (split_hint(node.cls) for node in codec.types if hasattr(node, "cls"))
    return [each for each in hints if each.origin is not BoundedDeque]


def warn_of_records(codec: Codec) -> None:
    """Warn of the fields with such constraints in the records of a type, unless pydantic checks these records."""
    for cls, arguments, _ in _find_records(codec):
        if not is_pydantic_dataclass(cls) and (record := record_from_class(cls, arguments)):
            for name in (name for name, hint in record.hints.items() if has_constraints(hint)):
                warn_of_ignored(f"{cls.__name__}.{name}")


def constraint_check(hint: Any, codec: Codec, where: str) -> Callable[[Any], str] | None:
    """Return a function that says which constraint a value breaks, or returns "". None if there is nothing to check."""
    if not has_constraints(hint):
        return None
    if any(is_model(cls) or record_from_class(cls, arguments) for cls, arguments, _ in _find_records(codec)):
        warn_of_ignored(where)  # pydantic would validate the records again, and could refuse valid ones
        return None
    try:
        import pydantic

        config = pydantic.ConfigDict(arbitrary_types_allowed=True)
        adapters = [pydantic.TypeAdapter(hint, config=config)]
    except Exception:  # noqa: BLE001  (such as a pattern that it cannot compile; valid calls have to go on)
        warn_of_ignored(where)
        return None
    # By default, pydantic refuses an infinite `Decimal` that meets its bounds. With a limit of digits, it has to.
    # The default adapter decides if the lenient one fails, as it does when it compares NaN with a bound in Python.
    with contextlib.suppress(Exception):
        adapters.insert(0, pydantic.TypeAdapter(hint, config=config | {"allow_inf_nan": True}))

    def check(value: Any) -> str:
        for adapter in adapters:
            try:
                adapter.validate_python(value)
            except pydantic.ValidationError as error:
                return next((each["msg"] for each in error.errors() if each["type"].endswith(_BROKEN_BOUNDS)), "")
            except Exception:  # noqa: BLE001  (a validator of the user may expect the raw input of a request)
                continue
            return ""
        warn_of_ignored(where)
        return ""

    return check
