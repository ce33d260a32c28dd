"""Numberings: the part of the types of a method or a task that another program can misread without any error.

An enum is encoded as its value, and a `NamedTuple` or an `array_like` struct as positions. A numbering has a short hash
of each name and of its value or position, and the ways that lead to them from the parameters and the result. Names of
classes and parameters are no part of it, because they may change.

Two numberings conflict only if each has a pair that the other lacks. So a program that has only added members or
fields never conflicts with an earlier one, whatever the hashes are.
"""

from collections.abc import Iterator
from types import GenericAlias
from typing import Any, Final, NamedTuple, Self

import msgspec
from xxhash import xxh32_digest, xxh32_intdigest

from octopii.typed.evolution.shapes import Shape, ShapeNode, shape_from_type
from octopii.typed.method import Method

_HASH_BYTES: Final = 2
_PAIR_BYTES: Final = 2 * _HASH_BYTES

_decode = msgspec.msgpack.Decoder(list[tuple[bytes, dict[int, int]]]).decode


class _Node(NamedTuple):
    """An enum or a record. `pairs` has names and values by their hashes, and `ways` the nodes within it."""

    type: ShapeNode
    pairs: dict[bytes, tuple[str, Any]]
    ways: dict[int, int]


class Numbering:
    """The numbering of some types. `encoded` is empty if nothing in them can be misread."""

    def __init__(self, *hints: Any) -> None:
        self._nodes = _nodes(shape_from_type(GenericAlias(tuple, hints)))
        described = [(b"".join(node.pairs), node.ways) for node in self._nodes]
        self.encoded: Final = msgspec.msgpack.encode(described) if described else b""

    @classmethod
    def from_method(cls, method: Method[..., Any]) -> Self:
        """Return the numbering of a method's parameters and result."""
        try:
            return cls(GenericAlias(tuple, tuple(method.parameters.values())), method.result_type)
        except TypeError:  # a call of the method reports it
            return cls(None)

    def conflicts(self, other: bytes, *, is_job: bool = False) -> list[str]:
        """Return what a caller or a job with the encoded numbering `other` means differently, as sentences.

        A number with another name may be another member, or only a renamed one. A caller is refused for that, and can
        repeat its call. A job cannot, so it conflicts only if a name has another number.
        """
        found: dict[str, None] = {}
        try:
            nodes = _decode(other)
            pending = [(0, 0)] if self._nodes else []
            seen = set(pending)
            for own, at in pending:  # it grows
                node, (pairs, ways) = self._nodes[own], nodes[at]
                found |= dict.fromkeys(_conflicts(node, pairs, is_job))
                further = [(inner, ways[way]) for way, inner in node.ways.items() if way in ways]
                pending += [each for each in dict.fromkeys(further) if each not in seen]
                seen.update(further)
        except (msgspec.DecodeError, IndexError):
            return ["the description of the caller's types is corrupt"]
        return list(found)


def disagree(first: bytes, second: bytes) -> bool:
    """Whether two encoded numberings give a name different numbers. Raises `msgspec.DecodeError`.

    A node decides by this whether it merges two jobs, so the result must not change between releases.
    """
    one, other = ({pair for pairs, _ in _decode(each) for pair in _split_pairs(pairs)} for each in (first, second))
    return not {pair[:_HASH_BYTES] for pair in one - other}.isdisjoint(pair[:_HASH_BYTES] for pair in other - one)


def _split_pairs(described: bytes) -> set[bytes]:
    return {described[at : at + _PAIR_BYTES] for at in range(0, len(described), _PAIR_BYTES)}


def _nodes(shape: Shape) -> list[_Node]:
    """Return the root and the enums and records that have pairs or lead to some; nothing if none has."""
    places = [0, *(at for at, node in enumerate(shape) if node.kind in ("enum", "flag", "record"))]
    pairs = {at: _pairs(shape[at]) for at in places}
    ways = {at: dict(inner_ways(shape, at, "")) for at in places}
    kept = {at for at in places if pairs[at]}
    while more := {at for at in places if at not in kept and not kept.isdisjoint(ways[at].values())}:
        kept |= more
    numbers = {at: number for number, at in enumerate(sorted(kept))}
    return [
        _Node(shape[at], pairs[at], {way: numbers[inner] for way, inner in ways[at].items() if inner in kept})
        for at in numbers
    ]


def _pairs(node: ShapeNode) -> dict[bytes, tuple[str, Any]]:
    if node.is_array:  # a field that keeps its name or its key is the same one
        pairs = [(name, place) for place, field in enumerate(node.fields) for name in (field.key, field.name)]
    else:  # a value that spells its name cannot be misread
        pairs = [(name, value) for name, value in node.members.items() if str(value).lower() != name.lower()]
    return {_hash(name) + _hash(repr(value)): (name, value) for name, value in pairs}


def _hash(text: str) -> bytes:
    return xxh32_digest(text.encode(errors="surrogatepass"))[:_HASH_BYTES]


def inner_ways(shape: Shape, at: int, way: str) -> Iterator[tuple[int, int]]:
    """Yield the next enums and records within a node, each after a hash of where its values are in the encoding."""
    for here, inner in steps(shape[at], way):
        found = shape[inner]
        if found.kind == "record":
            yield record_way(here, found), inner
        elif found.members:
            yield xxh32_intdigest(f"{here} {'text' if _is_text(found) else 'number'}".encode()), inner
        else:
            yield from inner_ways(shape, inner, here)


def steps(node: ShapeNode, way: str) -> list[tuple[str, int]]:
    """Return the way to each field or item of a node, and its node, given the way to that node."""
    found = [(str(place) if node.is_array else field.key, field.node) for place, field in enumerate(node.fields)]
    found += [(str(place) if node.kind in ("tuple", "dict") else "", item) for place, item in enumerate(node.items)]
    return [(way if node.kind == "union" else f"{way}/{step}", inner) for step, inner in found]


def record_way(way: str, record: ShapeNode) -> int:
    """Return the hash of a way that ends at a record."""
    return xxh32_intdigest(f"{way} {'array' if record.is_array else 'map'} {record.tag}".encode())


def _is_text(node: ShapeNode) -> bool:
    return any(isinstance(value, str) for value in node.members.values())


def _conflicts(node: _Node, described: bytes, is_job: bool) -> Iterator[str]:
    theirs = _split_pairs(described)
    other, shared = theirs - node.pairs.keys(), theirs & node.pairs.keys()
    names = {pair[:_HASH_BYTES] for pair in other}
    # A value that both know under one name has only got an alias. Text shows that a member was only renamed.
    values = {pair[_HASH_BYTES:] for pair in other} - {pair[_HASH_BYTES:] for pair in shared}
    place, part = ("position", "field") if node.type.is_array else ("value", "member")
    for pair, (name, value) in node.pairs.items():
        label = f"{node.type.name}.{name} has the {place} {value!r}"
        if pair not in shared and pair[:_HASH_BYTES] in names:
            yield f"{label}, but another one for the {'code that has written the job' if is_job else 'caller'}"
        elif pair[_HASH_BYTES:] in values and not _is_text(node.type) and not is_job:
            yield f"{label}, which is another {part} for the caller"
