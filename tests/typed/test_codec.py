"""The encoding of declared types, and sets that iterate alike everywhere."""

import copy
import itertools
import operator
import tracemalloc
from collections import Counter, OrderedDict, defaultdict, deque
from collections.abc import Callable
from dataclasses import dataclass, field
from typing import Annotated, Any, Generic, NamedTuple, NotRequired, TypedDict, TypeVar

import msgspec
import pytest

from octopii.typed.encoding.codec import Codec
from octopii.typed.encoding.sorted_sets import SortedFrozenSet, SortedSet

T = TypeVar("T")
plain = msgspec.msgpack.encode


@dataclass
class Tree:
    tags: set[int] = field(default_factory=lambda: {8, 1})
    children: "deque[Tree]" = field(default_factory=deque)


@dataclass(frozen=True, slots=True)
class Box(Generic[T]):
    item: T


@dataclass(frozen=True)
class SetBox(Box[frozenset[T]]):
    pass


class Pair(NamedTuple):
    left: frozenset[int]
    right: frozenset[int] = frozenset({8, 1})


class Row(TypedDict):
    items: set[int]
    counts: NotRequired[Counter[str]]


class Opened(msgspec.Struct, tag=True, rename="camel", frozen=True):
    seen_by: frozenset[int]


class Closed(msgspec.Struct, tag=True):
    pass


@dataclass
class Labelled:
    tags: set[int]
    label: str = ""

    def __post_init__(self):
        if not self.tags:
            raise ValueError("no tags")
        self.label, self.tags = str(list(self.tags)), set(self.tags)


def round_trip(hint, value):
    codec = Codec(hint, "field")
    return codec.decode(codec.encode(value))


def reordered():
    items = OrderedDict(a=1, b=2)
    items.move_to_end("a")
    return items


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (Counter[tuple[int, str]], Counter({(2, "b"): 1, (1, "a"): 1})),
        (OrderedDict[str, int], reordered()),
        (defaultdict[int, list[str]], defaultdict(list, {2: ["a"]})),
        (deque[deque[int]], deque([deque([1], maxlen=2), deque(maxlen=0), deque()], maxlen=5)),
        (Tree, Tree({1}, deque([Tree({2})], maxlen=3))),
        (Row, {"items": {1}, "counts": Counter("aab")}),
        (deque[int] | str, "text"),
    ],
)
def test_collections_come_back_as_they_were_at_any_depth(hint, value):
    """Class, order and maxlen survive, also within other types."""
    for outer, whole in [
        (hint, value),
        (list[hint | None], [value, None]),
        (dict[str, tuple[int, hint]], {"k": (1, value)}),
        (Box[hint], Box(value)),
    ]:
        assert repr(round_trip(outer, whole)) == repr(whole)


@pytest.mark.parametrize(
    ("hint", "value"),
    [
        (set[int] | None, {8, 1}),
        (dict[frozenset[int], list[set[int]]], {frozenset({8, 1}): [{8, 1}]}),
        (set[SetBox[int]], {SetBox(frozenset({8, 1}))}),
        (Pair | Box[set[int]], Pair(frozenset({8, 1}))),
        (list[Opened | Closed], [Opened(frozenset({8, 1})), Closed()]),
        (set[Opened], {Opened(frozenset({8, 1}))}),
    ],
)
def test_every_set_is_decoded_sorted_from_the_bytes_of_msgspec(hint, value):
    """Only `decode_unsorted` gives the order of built-in sets."""
    codec = Codec(hint, "field")
    assert codec.encode(value) == plain(value)
    assert repr(codec.decode(plain(value))) == repr(value).replace("8, 1", "1, 8") != repr(value)
    assert repr(codec.decode_unsorted(plain(value))) == repr(value)


def test_sets_from_defaults_and_post_init_are_sorted():
    """`__post_init__` sees a sorted set, and may reject the value."""
    assert list(round_trip(Tree, {}).tags) == list(round_trip(Pair, [[]]).right) == [1, 8]
    assert repr(round_trip(Labelled, Labelled({8, 1}))) == "Labelled(tags={1, 8}, label='[1, 8]')"
    with pytest.raises(msgspec.DecodeError, match="no tags"):
        round_trip(Labelled, {"tags": []})


def test_a_dict_or_list_can_become_a_collection():
    """Their bytes are the same, and the factory of a defaultdict follows from the type."""
    hint = tuple[Counter[str], deque[int], defaultdict[str, defaultdict[str, Tree]]]
    counts, queue, trees = Codec(hint, "field").decode(plain([{"a": 1}, [1], {}]))
    assert (counts["b"], queue, trees["a"]["b"]) == (0, deque([1]), Tree())


@pytest.mark.parametrize(
    ("item", "factory"),
    [
        (int, lambda: 100),
        (int, itertools.count().__next__),
        (deque[int], lambda: deque(maxlen=3)),
        (dict[str, int], Counter),
        (dict[str, int], lambda: defaultdict(int)),
        (defaultdict[str, int], lambda: defaultdict(lambda: 1)),
    ],
)
def test_a_factory_that_would_be_lost_is_refused(item, factory):
    """The error names the remedy."""
    with pytest.raises(TypeError, match="setdefault"):
        round_trip(defaultdict[str, item] | None, defaultdict(factory))


@pytest.mark.parametrize("hint", [Counter, deque[complex], defaultdict[str, Labelled], Callable[[int], int]])
def test_unsupported_types_are_refused(hint):
    """The error begins with the complaint, and has a remedy."""
    with pytest.raises(TypeError, match=r"^field: .*(use a|for example)"):
        Codec(hint, "field")


@pytest.mark.parametrize("value", [deque("a"), deque([1, 2]), deque([1, 2], maxlen=3), "a", {"a": 1}])
def test_items_and_constraints_of_collections_are_checked(value):
    """The decoder rejects them, as it does for a list."""
    with pytest.raises(msgspec.DecodeError):
        round_trip(Annotated[deque[int], msgspec.Meta(max_length=1)], value)


def test_types_describe_what_is_declared():
    """They include the contents of collections."""
    types = Codec(OrderedDict[Any, Labelled], "field").types
    assert {getattr(node, "cls", None) for node in types} == {OrderedDict, Labelled, None}
    assert msgspec.inspect.AnyType() in types


@pytest.mark.parametrize("kind", [SortedSet, SortedFrozenSet])
def test_sets_made_from_sorted_sets_are_sorted(kind):
    """This holds for copies and for both sides of operators, also in a subclass."""
    items, other = type("Subclass", (kind,), {})({8, 1}), kind.__base__({1, 16})
    made = [items.copy(), copy.copy(items), copy.deepcopy(items), items.union([3])]
    for function in (operator.and_, operator.or_, operator.sub, operator.xor):
        made += [function(items, other), function(other, items)]
        assert made[-2:] == [function({8, 1}, other), function(other, {8, 1})]
    assert set(map(type, made)) == {kind}


@pytest.mark.parametrize("wrap", [frozenset, lambda items: (1, Box(frozenset(items))), lambda x: Opened(frozenset(x))])
def test_the_order_of_items_does_not_depend_on_the_sets_within_them(wrap):
    """The built-in set {8, 1} begins with 8."""
    first, second = wrap([8, 1]), wrap([2, 3])
    items = SortedSet([second, first])
    assert list(items) == [items.pop(), items.pop()] == [first, second]


def test_an_intersection_does_not_copy_the_larger_set():
    """It allocates less than a byte for each item."""
    large = SortedSet(range(100_000))
    tracemalloc.start()
    try:
        assert large & {1} == {1} & large == {1}
        assert tracemalloc.get_traced_memory()[1] < len(large)
    finally:
        tracemalloc.stop()


@dataclass(frozen=True)
class Line:
    discount: int = 0
    name: str = ""


@pytest.mark.parametrize(
    ("hint", "wrap"),
    [
        (Line | None, lambda line: line),
        (dict[str, list[tuple[Line, int]]], lambda line: {"a": [(line, 1)]}),
        (Box[Line], Box),
        (frozenset[Line], lambda line: [line]),
    ],
)
def test_a_field_that_the_data_lacks_is_encoded_afterwards(hint, wrap):
    """So a record from an older snapshot has the digest of an equal new one. Version 1 leaves the field out."""
    codec, old = Codec(hint, ""), plain(wrap({"name": "x"}))
    assert codec.encode(codec.decode(old)) == plain(wrap(Line(0, "x")))
    assert codec.encode(codec.decode_unsorted(old)) == old
