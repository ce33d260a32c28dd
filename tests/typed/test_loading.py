"""Loading a snapshot field by field gives the same state as loading it value by value."""

import dataclasses
from unittest import mock

import msgspec
import pydantic
import pytest

from octopii.typed.encoding import records, stored_types
from octopii.typed.machine import field_hashes
from octopii.typed.tracking import adoption
from tests.support.sampling import sample
from tests.typed.edits import written
from tests.typed.generated_types import Generator, describe, typed_class

SEEDS = sample([range(3, 5), range(5, 60)], range(3, 5))


def loaded(cls, data):
    state_machine = cls()
    state_machine.restore(data)
    return state_machine


@pytest.mark.parametrize("seeds", SEEDS)
def test_both_ways_of_loading_give_the_same_nodes(seeds):
    """Every second program adds a field. The others also have the hashes that the writer's commits have computed."""
    for seed in seeds:
        types = Generator(seed)
        writer = types.fill(types.cls(), 6)
        cls = Generator(seed, adds_field=True).cls if seed % 2 else types.cls
        fast = loaded(cls, written(writer))
        with mock.patch.object(adoption, "_is_uniform", return_value=False):
            general = loaded(cls, written(writer))
        assert describe(fast) == describe(general), seed
        assert seed % 2 or field_hashes(fast) == field_hashes(writer), seed


@pytest.mark.parametrize("seeds", SEEDS)
def test_defaults_are_filled_as_if_every_field_were_visited(seeds):
    """A default that is not filled would be missing from the next snapshot."""

    def visiting_all(classes, _):
        return records.default_filler(classes, lambda _: classes)

    for seed in seeds:
        types = Generator(seed)
        data = written(types.fill(types.cls(), 2))
        with mock.patch.object(stored_types, "default_filler", visiting_all):
            expected = written(loaded(Generator(seed, adds_field=True).cls, data))
        assert written(loaded(Generator(seed, adds_field=True).cls, data)) == expected, seed


def test_a_shared_default_is_copied_for_each_record():
    """With `omit_defaults`, nothing else separates the records."""
    inner = dataclasses.make_dataclass("Inner", [("tags", list[str])], eq=False)
    writer = typed_class(row=list[old := msgspec.defstruct("Outer", [("count", int)])])()
    writer.row = [old(1), old(2)]
    new = msgspec.defstruct("Outer", [("count", int), ("inner", inner, inner([]))], omit_defaults=True)
    first, second = loaded(typed_class(row=list[new]), written(writer)).row
    assert first.inner is not second.inner


def test_a_deprecated_field_is_loaded_without_a_warning(recwarn):
    """Pydantic warns whenever the attribute is read."""
    model = pydantic.create_model("Order", tags=(list[str], pydantic.Field(deprecated=True)))
    writer = typed_class(row=list[model])()
    writer.row.append(model(tags=[]))
    data = written(writer)
    recwarn.clear()
    loaded(type(writer), data)
    assert not recwarn.list


def test_keys_that_have_become_equal_count_once_in_the_hash():
    """They are in different blocks."""
    old = dataclasses.make_dataclass("Key", [("name", str), ("note", str)], frozen=True)
    ignored = dataclasses.field(compare=False)
    new = dataclasses.make_dataclass("Key", [("name", str), ("note", str, ignored)], frozen=True)
    writer = typed_class(rows=dict[old, list[int]])()
    writer.rows = {old(name, str(at)): [at] for at, name in enumerate("abcda")}
    reader = loaded(typed_class(rows=dict[new, list[int]]), written(writer))
    assert field_hashes(reader) == field_hashes(loaded(type(reader), written(reader)))
