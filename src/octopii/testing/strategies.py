"""Random commands, and queries that are derived from them, for typed state machines.

`command_sequences` is a hypothesis strategy:

    @given(command_sequences(Inventory, values={"sku": st.sampled_from(["apple", "pear"])}))
    def test_inventory(commands: list[bytes]) -> None:
        check_determinism(Inventory, commands, other_processes=False)

Values are generated from the types of the parameters. Most are small, so that several commands use the same value. Two
random texts are hardly ever the same key. `values` restricts a parameter, by its name or by "method.name".

`generate_queries` makes queries for `check_determinism`, which also finds queries that change the state. For a state
machine that takes bytes, these are the commands themselves. It usually rejects them, unless its `query` mistakenly
passes them to `apply`. For a typed state machine, they are all of its queries, with values that its commands used for
parameters of the same name.
"""

import dataclasses
import inspect
import re
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from typing import TYPE_CHECKING, Annotated, Any

import msgspec

from octopii.state_machine import StateMachine
from octopii.typed import Method, TypedStateMachine
from octopii.typed.calls.arguments import resolve_signature
from octopii.typed.encoding.codec import Codec
from octopii.typed.encoding.constraints import has_bounds
from octopii.typed.encoding.hints import Conversion, annotate, type_nodes
from octopii.typed.encoding.pydantic_fields import field_hint
from octopii.typed.encoding.pydantic_models import Model, by_field_name, is_model, is_pydantic_dataclass
from octopii.typed.encoding.records import Record
from octopii.typed.encoding.stored_types import StoredType, Translator

if TYPE_CHECKING:
    from hypothesis.strategies import SearchStrategy


MAX_QUERIES = 32
"""Maximum number of generated queries. Each one costs two snapshots."""

MAX_VALUES = 2
"""Number of values that are tried for each parameter of a typed query."""

split_call = msgspec.msgpack.Decoder(tuple[str, list[msgspec.Raw]]).decode


def typed_methods(state_machine: type[TypedStateMachine], *, queries: bool) -> list[Method[..., Any]]:
    """Return the commands, or the queries, of a typed state machine, inherited ones first."""
    found: dict[str, Method[..., Any]] = {}
    for base in reversed(state_machine.__mro__):
        found |= {name: each for name, each in vars(base).items() if isinstance(each, Method)}
    return [method for method in found.values() if method.is_query is queries]


def generate_queries(state_machine: StateMachine, commands: Sequence[bytes]) -> list[bytes]:
    """Return queries for `state_machine`, with values from its commands."""
    if not isinstance(state_machine, TypedStateMachine):
        return list(dict.fromkeys(commands))[:MAX_QUERIES]
    seen = _values_by_parameter(type(state_machine), commands)
    made: dict[bytes, None] = {}
    for method in typed_methods(type(state_machine), queries=True):
        defaults = resolve_signature(method.function).parameters
        for choice in range(MAX_VALUES):
            arguments = {}
            for name in method.parameters:
                values = seen.get(name, [])
                if values:
                    arguments[name] = values[min(choice, len(values) - 1)]
                elif defaults[name].default is not inspect.Parameter.empty:
                    arguments[name] = defaults[name].default
            try:
                made[method.encode(**arguments)] = None
            except TypeError:  # no command has this parameter, or its type differs
                break
    return list(made)[:MAX_QUERIES]


def _values_by_parameter(state_machine: type[TypedStateMachine], commands: Sequence[bytes]) -> dict[str, list[Any]]:
    methods = {method.name: method for method in typed_methods(state_machine, queries=False)}
    seen: dict[str, list[Any]] = {}
    codecs = {name: [Codec(hint, name) for hint in method.parameters.values()] for name, method in methods.items()}
    for command in commands:
        try:
            name, encoded = split_call(command)
            arguments = [codec.decode(raw) for codec, raw in zip(codecs.get(name, ()), encoded)]
        except msgspec.DecodeError:
            continue
        if name in methods:
            for parameter, value in zip(methods[name].parameters, arguments):
                values = seen.setdefault(parameter, [])
                if value not in values and len(values) < MAX_VALUES:
                    values.append(value)
    return seen


# --- strategies ------------------------------------------------------------------------------------------------------

MAX_COMMANDS = 50
"""Default maximum number of commands in a sequence."""

MAX_ITEMS = 4
"""Maximum number of items in a random container."""

SMALL_NUMBER = 10
"""Most random integers are at most this far from 0, if the type allows it."""

Preference = Callable[[msgspec.inspect.Type], "SearchStrategy[Any] | None"]
"""Returns the strategy for a type, at any depth, or None for the usual one."""


def command_sequences(
    state_machine: type[TypedStateMachine],
    *,
    values: "Mapping[str, SearchStrategy[Any]] | None" = None,
    max_commands: int = MAX_COMMANDS,
) -> "SearchStrategy[list[bytes]]":
    """Return a strategy for lists of encoded commands, as `apply` takes them.

    Raises `ModuleNotFoundError` without hypothesis, `TypeError` for a class without commands or a parameter of an
    unsupported type, and `ValueError` for a name in `values` that no command has.
    """
    from hypothesis import strategies as st

    commands = typed_methods(state_machine, queries=False)
    if not commands:
        raise TypeError(f"{state_machine.__name__} has no commands")
    values = dict(values or {})
    calls = [_calls(method, values, lambda _: None, needs_bounds=False) for method in commands]
    known = {name for method in commands for name in method.parameters}
    unknown = values.keys() - known - {f"{method.name}.{name}" for method in commands for name in method.parameters}
    if unknown:
        raise ValueError(f"no command of {state_machine.__name__} has a parameter {sorted(unknown)}")
    return st.lists(st.one_of(calls), max_size=max_commands)


def generate_calls(method: Method[..., Any], prefer: Preference, *, count: int, seed: int) -> list[bytes]:
    """Return up to `count` encoded calls, outside of a test. Raises `TypeError` for a parameter without a strategy."""
    import hypothesis

    calls: list[bytes] = []
    settings = hypothesis.settings(
        max_examples=count,
        phases=[hypothesis.Phase.generate],
        database=None,
        deadline=None,
        suppress_health_check=list(hypothesis.HealthCheck),
    )

    @hypothesis.seed(seed)
    @settings
    @hypothesis.given(_calls(method, {}, prefer, needs_bounds=True))
    def collect(call: bytes) -> None:
        calls.append(call)

    collect()
    return calls


def _calls(
    method: Method[..., Any], values: "Mapping[str, SearchStrategy[Any]]", prefer: Preference, *, needs_bounds: bool
) -> "SearchStrategy[bytes]":
    """Unless it `needs_bounds`, a record breaks its bounds of pydantic if no value is found that meets them."""
    from hypothesis import strategies as st

    arguments = {}
    for name, hint in method.parameters.items():
        given = values.get(f"{method.name}.{name}", values.get(name))
        constrained, check = method._arguments.constraints.get(name, (None, None))
        try:
            if given is None and check is not None:
                given = _arguments(field_hint(constrained, (), {}), prefer).filter(partial(_passes, check))
            if given is None:
                try:
                    given = _arguments(hint, prefer)
                except Exception:  # pydantic may be missing, or refuse a pattern with an error of its own
                    if needs_bounds:
                        raise
                    given = _arguments(hint, prefer, _ExampleTranslator)
            arguments[name] = given
        except (TypeError, re.error) as error:  # pydantic knows patterns that `re` does not
            raise TypeError(f"{method.name}(): no strategy for {name}, pass one in `values`: {error}") from None
    return st.fixed_dictionaries(arguments).map(lambda chosen: method.encode(**chosen))


def _passes(check: Callable[[Any], str], value: Any) -> bool:
    return not check(value)


class _ValidatedModel(Model):
    """Creates a model as a caller does, with its validators."""

    def __init__(self, cls: Any, *, is_tagged: bool = False) -> None:
        super().__init__(cls, is_tagged=is_tagged)
        self.hints = self.field_hints

    def build(self, fields: dict[str, Any]) -> Any:
        data = fields["root"] if self.cls.__pydantic_root_model__ else fields
        return self.cls.model_validate(data, **by_field_name())


class _ExampleTranslator(Translator):
    """Translates a type to one that has a strategy. Loading a value of that gives an example."""

    _model = _ValidatedModel

    def _conversion(self, conversion: Conversion) -> StoredType:
        stored, pattern = super()._conversion(conversion), conversion.examples
        return stored if pattern is None else stored._replace(hint=Annotated[str, msgspec.Meta(pattern=pattern)])

    def _deque(self, array: StoredType, constraints: list[msgspec.Meta]) -> StoredType:
        return super()._deque(array, constraints)._replace(hint=annotate(array.hint, constraints))


class _BoundedTranslator(_ExampleTranslator):
    """Its examples also meet the bounds of pydantic in plain records, so that a command can store them."""

    def _new_record(self, cls: Any, arguments: tuple[Any, ...]) -> Record | None:
        record = super()._new_record(cls, arguments)
        if record is not None and not is_model(cls) and not is_pydantic_dataclass(cls):
            for name, hint in record.hints.items():
                if has_bounds(hint):
                    record.hints[name], record.needs_stand_in = field_hint(hint, (), {}), True
        return record


def _arguments(hint: Any, prefer: Preference, kind: type[Translator] = _BoundedTranslator) -> "SearchStrategy[Any]":
    """Return a strategy for a parameter. Raises `TypeError` if it finds no value that the validators accept."""
    import hypothesis

    translator = kind(sorts_sets=False)
    stored = translator.translate(hint)
    if stored.dump is None and Record not in translator.classes(hint):
        return _values_of(msgspec.inspect.type_info(hint), prefer)
    codec = Codec(hint, "the type cannot be encoded")

    def load(example: Any) -> Any:
        try:
            return codec.decode(codec.encode(stored.checked_load(example)))
        except msgspec.DecodeError:
            return msgspec.UNSET

    values = (
        _values_of(msgspec.inspect.type_info(stored.hint), prefer)
        .map(load)
        .filter(lambda one: one is not msgspec.UNSET)
    )
    if not hypothesis.currently_in_test_context():  # without a value, the command would silently never be generated
        once = hypothesis.settings(phases=[hypothesis.Phase.generate], database=None, derandomize=True, deadline=None)
        try:
            hypothesis.find(values, lambda _: True, settings=once)
        except hypothesis.errors.Unsatisfiable:
            raise TypeError("its validators reject random values") from None
    return values


def _values_of(info: msgspec.inspect.Type, prefer: Preference) -> "SearchStrategy[Any]":
    """Return a strategy for one type, with its constraints. Raises `TypeError` for an unsupported type."""
    from hypothesis import strategies as st

    kind = msgspec.inspect
    if (preferred := prefer(info)) is not None:
        return preferred
    if isinstance(info, kind.IntType | kind.FloatType):
        return _numbers(info)
    if isinstance(info, kind.StrType):
        if info.pattern is not None:
            return st.from_regex(info.pattern)
        alphabet = st.sampled_from("abc") | st.characters(codec="utf-8")
        return st.text(alphabet, min_size=info.min_length or 0, max_size=_maximum(info.min_length, info.max_length))
    if isinstance(info, kind.BytesType):
        return st.binary(min_size=info.min_length or 0, max_size=_maximum(info.min_length, info.max_length))
    if isinstance(info, kind.ListType | kind.SetType | kind.VarTupleType | kind.FrozenSetType):
        item, minimum, maximum = (
            _values_of(info.item_type, prefer),
            info.min_length or 0,
            _maximum(info.min_length, info.max_length),
        )
        if isinstance(info, kind.SetType):
            return st.sets(item, min_size=minimum, max_size=maximum)
        if isinstance(info, kind.FrozenSetType):
            return st.frozensets(item, min_size=minimum, max_size=maximum)
        items = st.lists(item, min_size=minimum, max_size=maximum)
        return items.map(tuple) if isinstance(info, kind.VarTupleType) else items
    if isinstance(info, kind.DictType):
        minimum, maximum = info.min_length or 0, _maximum(info.min_length, info.max_length)
        return st.dictionaries(
            _values_of(info.key_type, prefer), _values_of(info.value_type, prefer), min_size=minimum, max_size=maximum
        )
    return _others(info, prefer)


def _others(info: msgspec.inspect.Type, prefer: Preference) -> "SearchStrategy[Any]":
    from hypothesis import strategies as st

    kind = msgspec.inspect
    plain: dict[type, SearchStrategy[Any]] = {
        kind.BoolType: st.booleans(),
        kind.NoneType: st.none(),
        kind.DateType: st.dates(),
        kind.TimeType: st.times(),
        kind.DateTimeType: st.datetimes(timezones=st.timezones()),
        kind.TimeDeltaType: st.timedeltas(),
        kind.UUIDType: st.uuids(),
        kind.DecimalType: st.decimals(allow_nan=False, allow_infinity=False),
    }
    if type(info) in plain:
        return plain[type(info)]
    if isinstance(info, kind.Metadata):
        return _values_of(info.type, prefer)
    if isinstance(info, kind.TupleType):
        return st.tuples(*(_values_of(each, prefer) for each in info.item_types))
    if isinstance(info, kind.UnionType):
        return st.one_of([_values_of(each, prefer) for each in info.types])
    if isinstance(info, kind.LiteralType):
        return st.sampled_from(list(info.values))
    if isinstance(info, kind.EnumType):
        return st.sampled_from(list(info.cls))
    if isinstance(info, kind.StructType | kind.DataclassType | kind.NamedTupleType | kind.TypedDictType):
        return record_strategy(info, prefer)
    raise TypeError(f"there are no random values for {type(info).__name__}")


def record_strategy(info: Any, prefer: Preference) -> "SearchStrategy[Any]":
    """Return a strategy for a record. A field that contains the record's own type keeps its default."""
    import hypothesis
    from hypothesis import strategies as st

    declared = dataclasses.fields(info.cls) if dataclasses.is_dataclass(info.cls) else ()
    derived = {field.name for field in declared if not field.init}
    fields = {}
    for field in (each for each in info.fields if each.name not in derived):
        if not any(node is info for node in type_nodes(field.type)):
            fields[field.name] = _values_of(field.type, prefer)
        elif field.required:
            raise TypeError(f"there are no random values for {info.cls.__name__}, which contains itself")

    def create(chosen: dict[str, Any]) -> Any:
        try:
            return info.cls(**chosen)
        except ValueError:  # from its `__post_init__`
            hypothesis.reject()

    return st.fixed_dictionaries(fields).map(create)


def _numbers(info: "msgspec.inspect.IntType | msgspec.inspect.FloatType") -> "SearchStrategy[Any]":
    from hypothesis import strategies as st

    whole = isinstance(info, msgspec.inspect.IntType)
    minimum = info.ge if info.ge is not None else None if info.gt is None else info.gt + 1 if whole else info.gt
    maximum = info.le if info.le is not None else None if info.lt is None else info.lt - 1 if whole else info.lt
    if not whole:
        return st.floats(
            minimum,
            maximum,
            allow_nan=False,
            allow_infinity=False,
            exclude_min=info.gt is not None and info.ge is None,
            exclude_max=info.lt is not None and info.le is None,
        )
    # The range that MessagePack supports.
    low = -(2**63) if minimum is None else int(minimum)
    high = 2**64 - 1 if maximum is None else int(maximum)
    step = int(info.multiple_of or 1)
    low, high = -(-low // step), high // step
    near = min(max(0, low), high)
    small = st.integers(max(low, near - SMALL_NUMBER), min(high, near + SMALL_NUMBER))
    return (small | st.integers(low, high)).map(lambda number: number * step)


def _maximum(minimum: int | None, maximum: int | None) -> int:
    return max(minimum or 0, MAX_ITEMS) if maximum is None else min(maximum, max(minimum or 0, MAX_ITEMS))
