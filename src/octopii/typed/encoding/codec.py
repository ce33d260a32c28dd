"""`Codec`, the MessagePack encoding of one declared type, for state, arguments and results."""

from collections.abc import Callable
from enum import EnumType
from functools import cached_property
from typing import Any, Final

import msgspec
from msgspec.inspect import AnyType, CustomType, DateTimeType, DictType, FrozenSetType, TimeType

from octopii.typed.encoding.canonical import omitted_defaults
from octopii.typed.encoding.factories import default_factory
from octopii.typed.encoding.hints import field_with, split_hint, type_nodes
from octopii.typed.encoding.none_defaults import REFUSES_NONE
from octopii.typed.encoding.pydantic_models import is_model
from octopii.typed.encoding.stored_types import COLLECTIONS, StoredType, Translator, encode
from octopii.typed.problems import problems_of, type_error

__all__ = ["Codec", "Decode", "default_factory"]

Decode = Callable[[bytes | msgspec.Raw], Any]


class Codec:
    """The encoding of one type. Where msgspec needs no help, `encode` and `decode` are its own functions."""

    def __init__(
        self, hint: Any, complaint: str, find_problems: Callable[[list[Any]], list[str]] = lambda types: []
    ) -> None:
        """Raises `TypeError`, which begins with `complaint`, for a type that cannot be encoded.

        `find_problems` gets `types`, and returns further reasons to refuse the type.
        """
        self.hint: Final = hint
        translator = Translator(sorts_sets=True)
        try:
            stored = translator.translate(hint)
            info = msgspec.inspect.type_info(stored.hint)
        except TypeError as error:
            raise type_error(problems_of(error, complaint)) from None
        except RecursionError:
            raise TypeError(f"{complaint}: a type alias contains itself; use a dataclass that does") from None
        nodes, problems = type_nodes(info), []
        for node in nodes:
            if isinstance(node, CustomType):
                place = f" in {field}" if (field := field_with(nodes, node)) else ""
                problems.append(
                    f"{complaint}: {node.cls.__name__}{place} is not supported by MessagePack; "
                    "use a dataclass, or built-in types"
                )
        self.stored: Final = stored
        self.info: Final = info
        """msgspec's description of the stored type. Its records have their declared classes, and models have fields."""
        self.value_enums: Final = tuple(each for each in translator.metadata if isinstance(each, EnumType))
        """The enums of which models in the type keep only the values, because they have `use_enum_values`."""
        self.types: Final[list[Any]] = _declared_nodes(info, translator.stand_ins)
        """msgspec's descriptions of the type and of all within it. What msgspec does not know is a `CustomType`."""
        self.types.extend(CustomType(cls) for cls in translator.classes(hint) if cls in COLLECTIONS)
        if problems := problems + find_problems(self.types):
            raise type_error(problems)
        # Unlike `types`, the `nodes` include the fields of models. They have their declared classes by now.
        classes = {split_hint(node.cls).origin for node in nodes if hasattr(node, "cls")}
        self.has_times: Final = DateTimeType in map(type, nodes)
        self.has_times_of_day: Final = TimeType in map(type, nodes)
        self.may_have_times: Final = not {DateTimeType, TimeType, AnyType}.isdisjoint(map(type, nodes))
        """Whether a value may contain a time zone. A model can have fields of any type."""
        self.runs_post_init: Final = any(hasattr(cls, "__post_init__") for cls in classes)
        self.omits_defaults: Final = any(map(omitted_defaults, classes))
        key_nodes = type_nodes(tuple(node.key_type for node in nodes if isinstance(node, DictType)))
        self.may_vary: Final = self.omits_defaults or FrozenSetType in map(type, key_nodes)
        """Whether members may encode equal values differently, unless these are `canonical`."""
        dump = stored.dump
        self.encode: Final[Callable[[Any], bytes]] = encode if dump is None else lambda value: encode(dump(value))
        """Encodes a value, with dicts in their order. It may raise `TypeError`, but only `decode` checks the type."""
        self._has_none_defaults = translator.has_none_defaults
        self.decode: Final = self._taking_none(_decoder(stored), sorts_sets=True)
        """Returns a value of the declared type, with sorted sets. It raises `msgspec.DecodeError`."""

    @cached_property
    def decode_unsorted(self) -> Decode:
        """Like `decode`, but with built-in sets, as under cluster version 1."""
        if self.stored.load is None:
            return self.decode
        return self._taking_none(_decoder(Translator(sorts_sets=False).translate(self.hint)), sorts_sets=False)

    def _taking_none(self, as_written: Decode, *, sorts_sets: bool) -> Decode:
        """Return a decoder that also takes None where it is the default."""
        if not self._has_none_defaults:
            return as_written
        widened = _decoder(Translator(sorts_sets=sorts_sets, takes_none=True).translate(self.hint))

        def decode(data: bytes | msgspec.Raw) -> Any:
            try:
                return as_written(data)
            except msgspec.ValidationError:
                if REFUSES_NONE.get():
                    raise
            return widened(data)

        return decode


def _declared_nodes(info: Any, stand_ins: dict[Any, Any]) -> list[Any]:
    """Return the nodes of a stored type, with the declared classes in place of their stand-ins."""

    def is_model_node(node: Any) -> bool:
        return is_model(getattr(node, "cls", None))

    for node in type_nodes(info):
        if hasattr(node, "cls"):
            node.cls = stand_ins.get(node.cls, node.cls)
    return [CustomType(node.cls) if is_model_node(node) else node for node in type_nodes(info, skip=is_model_node)]


def _decoder(stored: StoredType) -> Decode:
    decode, load = msgspec.msgpack.Decoder(stored.hint).decode, stored.checked_load
    return decode if stored.load is None else lambda data: load(decode(data))
