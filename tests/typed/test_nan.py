"""NaN has no order, is hashed by its address, and matches only the same object. Members have to agree all the same."""

import math
import random
from collections import defaultdict
from dataclasses import dataclass
from decimal import Decimal, InvalidOperation
from typing import Any

import msgspec
import pytest

from octopii import CommandError, TypedStateMachine, command, migrates
from octopii.jobs.payloads import PayloadCodec
from octopii.machine_api.snapshot_format import MAX_BLOCK_ITEMS
from octopii.state_machine import ClockDriver, SnapshotChunks
from octopii.typed.tracking.sets import MIN_INDEXED_ITEMS
from octopii.version import CLUSTER_VERSION

both_kinds = pytest.mark.parametrize("transactional", [False, True])


@dataclass(frozen=True, order=True)
class Reading:
    value: float
    sensor: int


ITEMS = {
    float: lambda number, _: number,
    Decimal: lambda number, _: Decimal(number),
    tuple[float, int]: lambda number, at: (number, at * 100 - 300),
    tuple[int, Decimal]: lambda number, at: (at % 2, Decimal(number)),
    frozenset[float]: lambda number, at: frozenset({number, at + 0.5}),
    Reading: Reading,
}
"""For each type of item, what makes an item from a number and its position."""

every_item = pytest.mark.parametrize("item", ITEMS, ids=str)


def equal_items(item, seed):
    """Return lists of the same items, in different orders and with their NaNs at different addresses."""
    rng = random.Random(seed)
    texts = ["nan"] * rng.randint(1, 3) + rng.sample(["-nan", "inf", "-inf", *map(str, range(-5, 5))], 5)
    lists = []
    for variant in range(6):
        numbers = list(map(float, texts))
        if variant % 2 and item is not float:  # tuples and records may have one NaN in common
            numbers = [numbers[texts.index(text)] for text in texts]
        items = [ITEMS[item](number, at) for at, number in enumerate(numbers)]
        lists.append(rng.sample(items, len(items)))
    return lists


class Member:
    """A state machine with the field `held`, whose command runs any function."""

    def __init__(self, held=list[int], gives=None, *, transactional=True, version=CLUSTER_VERSION):
        member = self
        hint = held

        class Refused(CommandError):
            def __init__(self, reason: gives):
                super().__init__("refused")

        class Box(TypedStateMachine, transactional=transactional):
            errors = (Refused,)
            held: hint

            @command
            def run(self) -> gives:
                return member.action(self)

            @command
            def take(self, value: gives) -> None:
                pass

        self.box = Box()
        ClockDriver(self.box, on_warning=lambda _: None).set_cluster_version(version, None)

    def run(self, action):
        """Return the encoded result of a command, and the digest of its writes."""
        self.action = action
        sums = self.box.clock.octopii_environment.effects.sums = {}
        result = self.box.apply(type(self.box).run.encode())
        return result, sum(sums.values()) % 2**64

    def result(self, action):
        return msgspec.msgpack.decode(self.run(action)[0])

    def snapshot(self):
        return b"".join(SnapshotChunks(self.box.snapshot()))

    def restore(self):
        self.box.restore(memoryview(self.snapshot()))

    def encodings(self, value):
        """Return a value as a result, as an argument, and in an error."""

        def refuse(box):
            raise box.errors[0](value)

        with pytest.raises(CommandError) as caught:
            self.run(refuse)
        return self.run(lambda _: value), type(self.box).take.encode(value), caught.value.encoded_error[1]


def assert_alike(item, encode):
    for seed in range(3):
        assert len(set(map(encode, equal_items(item, seed)))) == 1, f"seed {seed}"


@pytest.mark.slow_variants
@both_kinds
@every_item
@pytest.mark.parametrize("cls", [set, frozenset])
def test_equal_sets_have_one_encoding_in_calls(cls, item, transactional):
    """That holds for results, arguments and errors."""
    member = Member(gives=cls[item], transactional=transactional)
    assert_alike(item, lambda items: member.encodings(cls(items)))


@pytest.mark.slow_variants
@every_item
def test_equal_sets_have_one_encoding_as_any(item):
    """Only a class without transactions can pass a set for `Any`."""
    member = Member(gives=Any, transactional=False)
    assert_alike(item, lambda items: member.encodings({"items": set(items)}))


@pytest.mark.slow_variants
@every_item
def test_equal_dicts_have_one_encoding_without_transactions(item):
    """Their keys are sorted."""
    member = Member(gives=dict[item, int], transactional=False)
    assert_alike(item, lambda items: member.encodings(dict.fromkeys(items, 1)))


@every_item
def test_equal_sets_have_one_encoding_in_jobs(item):
    """A set may also be the key of a dict."""
    codec = PayloadCodec(set[item], "")
    assert_alike(item, lambda items: codec.encode(set(items)))
    codec = PayloadCodec(dict[frozenset[item], int], "")
    assert_alike(item, lambda items: codec.encode({frozenset(items): 1}))


@pytest.mark.slow_variants
@both_kinds
@every_item
def test_equal_sets_are_stored_alike(item, transactional):
    """Digests, snapshots and results agree, also after a restore."""
    member = Member(set[item], set[item], transactional=transactional)

    def store(items):
        member.run(lambda box: box.held.clear() or set())
        result, digest = member.run(lambda box: setattr(box, "held", set(items)) or box.held)
        snapshot = member.snapshot()
        member.restore()
        assert member.run(lambda box: box.held)[0] == result
        assert member.snapshot() == snapshot
        return result, digest, snapshot

    assert_alike(item, store)


def test_nan_follows_the_sorted_numbers():
    """The other items keep the order that they have without it."""
    result = Member(gives=set[float]).result(lambda _: {2.0, math.nan, -1.0, math.inf})
    assert repr(result) == "[-1.0, 2.0, inf, nan]"


def test_text_that_looks_like_nan_keeps_its_place():
    """So do bytes that look like an encoded NaN."""
    value = {("NaN", b"", 1.0), ("A", msgspec.msgpack.encode(math.nan), 1.0), ("b", b"", -math.inf)}
    member = Member(gives=set[tuple[str, bytes, float]])
    assert member.run(lambda _: value)[0] == msgspec.msgpack.encode(sorted(value))


def test_set_that_was_just_stored_can_be_returned_in_a_dict():
    """Such a set is a proxy until its command ends."""
    member = Member(set[int], dict[str, set[int]])
    assert member.result(lambda box: setattr(box, "held", {2, 1}) or {"held": box.held}) == {"held": [1, 2]}


def test_dict_with_a_nan_key_can_be_assigned():
    """The state checks a value against its copy, in which no lookup finds that key."""
    member = Member(dict[float, int])
    member.run(lambda box: setattr(box, "held", {2.0: 1, math.nan: 2}))
    assert repr(member.box.held) == "{2.0: 1, nan: 2}"


@every_item
def test_large_set_gives_up_its_nan(item):
    """A large set keeps a sorted index once something has iterated over it, be that a query on one member."""
    member = Member(set[item], int)
    numbers = [math.nan, *map(float, range(MIN_INDEXED_ITEMS))]
    member.run(lambda box: box.held.update([ITEMS[item](each, 0) for each in numbers]) or 0)
    assert member.result(lambda box: len([box.held.pop() for _ in numbers])) == len(numbers)


@pytest.mark.parametrize("is_migrated", [False, True])
@pytest.mark.parametrize("cls", [dict, defaultdict])
def test_snapshot_restores_a_large_value_under_nan(cls, is_migrated):
    """The further blocks of such a value name its key."""

    class Next(TypedStateMachine, transactional=False):
        snapshot_version = 2
        held: cls[float, list[int]]

        @migrates(from_version=1)
        def keep(self, state):
            return state

    member = Member(cls[float, list[int]])
    values = [[number] * (MAX_BLOCK_ITEMS + 1) for number in range(2)]
    member.run(lambda box: box.held.update({float("nan"): each for each in values}))
    restored = Next()
    snapshot = memoryview(member.snapshot())
    restored.restore(memoryview(restored.migrate(1, snapshot)) if is_migrated else snapshot)
    assert list(restored.held.values()) == values


def test_version_5_keeps_its_order():
    """A frozenset had the same order on all members."""
    member = Member(gives=frozenset[float], version=5)
    assert repr(member.result(lambda _: frozenset({1.0, math.nan, -1.0}))) == "[1.0, nan, -1.0]"


@pytest.mark.parametrize(
    ("held", "action", "error"),
    [
        (list[int], lambda _: {Decimal("NaN"), Decimal(1)}, InvalidOperation),
        (dict[float, int], lambda box: setattr(box, "held", {math.nan: 1}) or set(), TypeError),
        (
            set[float],
            lambda box: box.held.update([math.nan, *range(-MIN_INDEXED_ITEMS, 0)]) or box.held.pop(),
            ValueError,
        ),
    ],
)
def test_version_5_keeps_its_failures(held, action, error):
    """These commands failed on all members."""
    with pytest.raises(error):
        Member(held, set[Decimal], version=5).run(action)
