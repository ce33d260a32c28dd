"""Declared types as JSON, for HTTP and the command line.

A deque is an array, and the other collections are objects. A pydantic model has the JSON that pydantic gives it, with
its aliases and serializers. Reading JSON creates the model, so its validators and default factories run here.
"""

import functools
from collections import deque
from collections.abc import Sequence
from typing import Any, ClassVar, Final, Union

import msgspec

from octopii.typed.encoding.hints import Hint, annotate, split_hint, union_members
from octopii.typed.encoding.pydantic_models import by_field_name, is_model, is_pydantic_dataclass
from octopii.typed.encoding.stored_types import StoredType, Translator
from octopii.typed.json.exact_json import fit_to_type
from octopii.typed.json.pydantic_json import validate_exactly


class _Validated:
    """A value that pydantic has read. Each type has a subclass, which msgspec passes to the hooks."""

    adapter: ClassVar[Any]
    options: ClassVar[dict[str, Any]]

    def __init__(self, data: Any) -> None:
        self.value = validate_exactly(self.adapter, data, self.options)


def _validate(cls: type[_Validated], data: Any) -> _Validated:
    return cls(data)


class _JsonTranslator(Translator):
    def __init__(self, *, is_input: bool) -> None:
        super().__init__(sorts_sets=False, takes_none=True)
        self._is_input = is_input
        self.validated: list[type[_Validated]] = []

    def _is_validated(self, hint: Any) -> bool:
        origin = split_hint(hint).origin
        return is_model(origin) or (self._is_input and is_pydantic_dataclass(origin))

    def _translate(self, hint: Hint) -> StoredType:
        origin, arguments, metadata = hint
        if self._is_validated(origin):
            return self._by_pydantic(origin[arguments] if arguments else origin)
        if origin is Union:
            members = [one for one in union_members(arguments) if one is not msgspec.UnsetType]
            if any(map(self._is_validated, members)):
                return self._by_pydantic(annotate(Union[tuple(members)], metadata))  # noqa: UP007
        return super()._translate(hint)

    def _by_pydantic(self, hint: Any) -> StoredType:
        import pydantic

        adapter = pydantic.TypeAdapter(hint)
        options = by_field_name() if any(map(is_pydantic_dataclass, self.classes(hint))) else {}  # as for dataclasses
        self.validated.append(type("Validated", (_Validated,), {"adapter": adapter, "options": options}))
        dump = functools.partial(adapter.dump_python, mode="json", by_alias=True)
        return StoredType(self.validated[-1], dump, lambda validated: validated.value)

    def _deque(self, array: StoredType, constraints: list[msgspec.Meta]) -> StoredType:
        load = array.load or list
        return StoredType(annotate(array.hint, constraints), array.dump, lambda items: deque(load(items)))


class JsonType:
    """One declared type, of an argument if it `is_input`, else of a result. `hint` is its form for msgspec."""

    def __init__(self, hint: Any, *, is_input: bool) -> None:
        self._stored = _JsonTranslator(is_input=is_input).translate(hint)
        self.hint: Final = self._stored.hint

    @functools.cached_property
    def _info(self) -> msgspec.inspect.Type:
        return msgspec.inspect.type_info(self.hint)

    def convert(self, data: Any, *, strict: bool = True) -> Any:
        """Return the value for a result of `parse_json`. Raises `msgspec.ValidationError`, also for a loss."""
        fitted = fit_to_type(data, self._info)
        stored = msgspec.convert(fitted, self.hint, strict=strict, str_keys=True, dec_hook=_validate)
        return self._stored.checked_load(stored)

    def dump(self, value: Any) -> Any:
        """Return a value as msgspec's JSON encoder takes it."""
        return value if self._stored.dump is None else self._stored.dump(value)


def json_schemas(calls: Sequence[tuple[Any, Any]], *, prefix: str) -> tuple[Sequence[dict[str, Any]], dict[str, Any]]:
    """Return the schemas for pairs of input and output types, in turn, and the components to be found at `prefix`."""
    inputs, outputs = _JsonTranslator(is_input=True), _JsonTranslator(is_input=False)
    hints = [one.hint for takes, gives in calls for one in (inputs.translate(takes), outputs.translate(gives))]
    for number, (stand_in, cls) in enumerate((inputs.stand_ins | outputs.stand_ins).items()):
        # msgspec uses the qualified names where two classes have the same name.
        stand_in.__module__, stand_in.__qualname__ = cls.__module__, f"{cls.__qualname__}-{number}"
        stand_in.__doc__ = cls.__doc__
    adapters: list[Any] = [(one, "validation", one.adapter) for one in inputs.validated]
    adapters += [(one, "serialization", one.adapter) for one in outputs.validated]
    described: dict[type, dict[str, Any]] = {}
    models: dict[str, Any] = {}
    if adapters:
        import pydantic

        found, shared = pydantic.TypeAdapter.json_schemas(adapters, ref_template=f"{prefix}models.{{model}}")
        described = {cls: schema for (cls, _), schema in found.items()}
        models = {f"models.{name}": schema for name, schema in shared.get("$defs", {}).items()}
    schemas, components = msgspec.json.schema_components(
        hints, schema_hook=described.__getitem__, ref_template=f"{prefix}{{name}}"
    )
    components |= models
    _close_objects(list(schemas[::2]), components, prefix)
    return schemas, components


def _close_objects(schemas: list[Any], components: dict[str, Any], prefix: str) -> None:
    """Declare that the records in these schemas, and in those that they refer to, take no unknown fields."""
    unvisited = {prefix + name: schema for name, schema in components.items()}
    for schema in schemas:  # it grows
        if isinstance(schema, list):
            schemas += schema
        elif isinstance(schema, dict):
            if schema.get("type") == "object" and "properties" in schema:
                schema.setdefault("additionalProperties", False)
            schemas += [inner for name, inner in schema.items() if name != "default"]
        elif isinstance(schema, str) and schema in unvisited:
            schemas.append(unvisited.pop(schema))
