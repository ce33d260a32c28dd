"""Takes type hints apart, as msgspec reads them."""

import dataclasses
import inspect
import types
import typing
from collections import abc
from collections.abc import Callable
from typing import Annotated, Any, Final, NamedTuple, NotRequired, Required, TypeVar, Union

import msgspec

_CONCRETE: dict[Any, Any] = {
    abc.Collection: list, abc.Sequence: list, abc.MutableSequence: list, abc.Set: set, abc.MutableSet: set,
    abc.Mapping: dict, abc.MutableMapping: dict, types.UnionType: Union,
}  # fmt: skip


class Hint(NamedTuple):
    """A hint without its wrappers: `Annotated[Sequence[int], x]` is `(list, (int,), (x,))`."""

    origin: Any
    arguments: tuple[Any, ...]
    metadata: tuple[Any, ...]


@dataclasses.dataclass(frozen=True, eq=False)
class Conversion:
    """Metadata of `Annotated`: values are stored as the type `stored`. Both functions may raise `ValueError`."""

    stored: Any
    dump: Callable[[Any], Any] | None
    load: Callable[[Any], Any] | None
    examples: str | None = None
    """A regular expression for valid stored values, from which tests generate some."""


def split_hint(hint: Any) -> Hint:
    """Remove `Annotated`, `NewType`, `Final` and aliases from a hint."""
    metadata: tuple[Any, ...] = ()
    while True:
        origin, arguments = typing.get_origin(hint) or hint, typing.get_args(hint)
        if origin in (Annotated, Final, Required, NotRequired) and arguments:
            hint, metadata = arguments[0], (*arguments[1:], *metadata)
        elif isinstance(hint, typing.NewType):
            hint = hint.__supertype__
        elif isinstance(hint, TypeVar):
            hint = hint.__bound__ or Any
        elif type(origin).__name__ == "TypeAliasType":
            hint = _substitute(origin.__value__, dict(zip(origin.__type_params__, arguments)))
        else:
            return Hint(type(None) if origin is None else _CONCRETE.get(origin, origin), arguments, metadata)


def without_requirement(hint: Any) -> Any:
    """Remove `Required` and `NotRequired`, which are valid only within a TypedDict."""
    origin, arguments = typing.get_origin(hint), typing.get_args(hint)
    if origin is Annotated:
        return annotate(without_requirement(arguments[0]), arguments[1:])
    return arguments[0] if origin in (Required, NotRequired) else hint


def without_read_only(hint: Any) -> Any:
    """Remove `ReadOnly` from the hint of a TypedDict's key. Before Python 3.13, it is that of `typing_extensions`."""
    origin: Any = typing.get_origin(hint)
    arguments = typing.get_args(hint)
    if origin is Annotated:
        return annotate(without_read_only(arguments[0]), arguments[1:])
    if origin in (Required, NotRequired):
        return origin[without_read_only(arguments[0])]
    return without_read_only(arguments[0]) if str(origin).endswith(".ReadOnly") else hint


def union_members(arguments: tuple[Any, ...]) -> list[Any]:
    """Return the members of a union, with those of the unions in it."""
    members = []
    for one in arguments:
        origin, inner, _ = split_hint(one)
        members += union_members(inner) if origin is Union else [one]
    return members


def annotate(hint: Any, metadata: abc.Sequence[Any]) -> Any:
    """Return `Annotated[hint, *metadata]`, or the hint itself if there is no metadata."""
    return Annotated[hint, *metadata] if metadata else hint


def hint_name(hint: Any) -> str:
    """Return a hint as text for people."""
    return hint.__name__ if isinstance(hint, type) else str(hint)


def class_hints(cls: type, arguments: tuple[Any, ...] = ()) -> dict[str, Any]:
    """Return the annotations of a class and its bases, with `arguments` in place of its type variables."""
    # Before Python 3.12.4, a string annotation does not see the T of `class Box[T]`.
    scope = {one.__name__: one for one in getattr(cls, "__type_params__", ())}
    try:
        hints = typing.get_type_hints(cls, localns=scope or None, include_extras=True)
    except NameError as error:
        raise TypeError(f"{cls.__name__}: {error}; define the type at module level") from None
    bound = {cls: dict(zip(getattr(cls, "__parameters__", ()), arguments))}
    found: dict[str, Any] = {}
    for base in cls.__mro__:
        variables = bound.get(base, {})
        for parent in vars(base).get("__orig_bases__", ()):
            origin, given = typing.get_origin(parent), (_substitute(one, variables) for one in typing.get_args(parent))
            bound.setdefault(origin, dict(zip(getattr(origin, "__parameters__", ()), given)))
        for name in inspect.get_annotations(base):
            found.setdefault(name, _substitute(hints[name], variables))
    return {name: found[name] for name in hints}


def _substitute(hint: Any, variables: dict[Any, Any]) -> Any:
    if isinstance(hint, TypeVar):
        return variables.get(hint, hint)
    parameters = getattr(hint, "__parameters__", ()) if variables else ()
    return hint[tuple(variables.get(one, one) for one in parameters)] if parameters else hint


def type_nodes(root: Any, *, skip: Callable[[Any], bool] = lambda node: False) -> list[Any]:
    """Return msgspec's description `root` of a type and those within it, but not those within a node to `skip`."""
    nodes, found = [root], dict[int, Any]()
    while nodes:
        node = nodes.pop()
        if isinstance(node, list | tuple):
            nodes.extend(node)
        elif isinstance(node, msgspec.inspect.Type | msgspec.inspect.Field) and id(node) not in found:
            found[id(node)] = node
            if not skip(node):
                nodes.extend(msgspec.structs.astuple(node))
    return [node for node in found.values() if isinstance(node, msgspec.inspect.Type)]


def field_with(nodes: list[Any], wanted: Any) -> str:
    """Return "Class.field" for the innermost field among `nodes` whose type has the node `wanted`, or ""."""
    for record in nodes:
        for field in getattr(record, "fields", ()):
            if any(node is wanted for node in type_nodes(field.type, skip=lambda node: hasattr(node, "fields"))):
                return f"{record.cls.__name__}.{field.name}"
    return ""
