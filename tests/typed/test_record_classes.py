"""Random record classes as state, argument, result and error: a value stays as in plain Python, or the call fails."""

import copy
import dataclasses
import random

import pytest

from octopii import CommandError, TypedStateMachine, command, task
from octopii.jobs import payloads
from octopii.state_machine import SnapshotChunks
from octopii.typed.calls import arguments
from octopii.typed.fields import values
from octopii.typed.tracking import commit
from tests.support.sampling import sample
from tests.typed.record_classes import POST_INITS, Family, Size, describe, random_write, write

SHAPES = [
    (lambda cls: cls | None, lambda record: record, lambda value: value),
    (lambda cls: list[cls], lambda record: [record], lambda value: value[0]),
    (lambda cls: dict[str, tuple[int, cls]], lambda record: {"a": (1, record)}, lambda value: value["a"][1]),
]
"""Where a record is: the type, what puts it there, and what finds it."""


def define(hint):
    class Refused(CommandError):
        def __init__(self, value: hint):
            super().__init__("refused")
            self.value = value

    class Holder(TypedStateMachine, transactional=True):
        errors = (Refused,)
        kept: dict[int, hint]

        @command
        def take(self, value: hint) -> str:
            return describe(value)

        @command
        def give(self) -> hint:
            return Holder.action(self)

        @command
        def act(self) -> None:
            Holder.action(self)

    def work(value: hint):
        return describe(value)

    return Holder, Refused, task(work)


def call(holder, method, *args):
    try:
        return method.decode(holder.apply(method.encode(*args)))
    except CommandError as error:
        return method.decode_error(error).value


def restored(holder):
    other = type(holder)()
    other.restore(memoryview(b"".join(SnapshotChunks(holder.snapshot()))))
    return other


def arrives(function, expected, is_right, seed):
    """Whether the function returns the expected text. Otherwise it has to refuse a value that is not right."""
    try:
        found = function()
    except TypeError as error:
        assert not is_right, f"seed {seed}: {error}"  # noqa: PT017
        return False
    assert found == expected, f"seed {seed}"
    return True


def compare(seed):
    rng = random.Random(seed)
    family, (hint_of, wrap, unwrap) = Family(rng), rng.choice(SHAPES)
    cls, refused, work = define(hint_of(family.cls))
    holder, model = cls(), {}

    def run(method, action):
        cls.action = action
        return call(holder, method)

    def change(action, is_right, *, is_derived=False):
        """Run an action on the state, and on the model unless the state refuses it."""
        changed = copy.deepcopy(model)
        action(changed)
        if is_derived:
            unwrap(changed[0]).__post_init__()

        def look():
            run(cls.act, lambda own: action(own.kept))
            return describe(sorted(holder.kept.items()))

        if arrives(look, describe(sorted(changed.items())), is_right, seed):
            model.update(changed)
        assert describe(holder.kept) == describe(restored(holder).kept) == describe(model), f"seed {seed}"

    def try_value(record, is_right):
        value = wrap(record)

        def fail(_):
            raise refused(value)

        for way in (
            lambda: call(holder, cls.take, value),
            lambda: holder.take(value),
            lambda: describe(run(cls.give, lambda _: value)),
            lambda: describe(run(cls.act, fail)),
            lambda: work._call(work._message((value,), {}).arguments),
        ):
            arrives(way, describe(value), is_right, seed)
        change(lambda kept: kept.update({0: copy.deepcopy(value)}), is_right)

    def try_write(name, new):
        is_right = family.post_init in POST_INITS[:2] and type(new) is not Size
        is_derived = family.post_init in ("starts", "derives") and name != "left"
        change(lambda kept: write(unwrap(kept[0]), name, new), is_right, is_derived=is_derived)

    for _ in range(4):
        try_value(*family.make(rng))
        if model and family.is_mutable:
            try_write(*random_write(rng))


@pytest.mark.slow
@pytest.mark.parametrize("seeds", sample([30, 150, 5000], 30, integration=[150]))
def test_a_record_stays_as_it_is_or_is_refused(seeds):
    """All fields count. Only a subclass, a member of another enum, or a `__post_init__` that writes may be refused."""
    for seed in range(seeds):
        compare(seed)


@pytest.mark.integration
@pytest.mark.parametrize(
    ("module", "name"),
    [(arguments, "find_change"), (values, "find_change_in_state"), (payloads, "find_change"), (commit, "is_replaced")],
)
def test_the_comparison_needs_each_check(module, name, monkeypatch):
    """Without it, some value is changed silently."""
    monkeypatch.setattr(module, name, lambda *_, **__: "")
    with pytest.raises(AssertionError):
        list(map(compare, range(150)))


def test_an_init_var_is_refused_wherever_it_is_used():
    """It is not stored, so `__post_init__` could not get it again."""

    @dataclasses.dataclass
    class Item:
        scale: dataclasses.InitVar[int]

    cls, _, work = define(Item)
    for use in (cls, lambda: cls.take.encode(Item(1)), lambda: cls.give.result_type, lambda: work._encode("value", 1)):
        with pytest.raises(TypeError, match="Item has an InitVar"):
            use()
