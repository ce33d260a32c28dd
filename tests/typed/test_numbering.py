"""Numberings tell which edits of a method's types would let values be misread."""

import pytest

from octopii.typed.call_marks import checked_head, split_checked, split_description
from octopii.typed.evolution.numbering import Numbering
from tests.typed import shapes as types
from tests.typed.accounts import OLD
from tests.typed.edits import edited, load

NESTED = types.app(
    "class E(Enum):\n    OPEN = auto()\n    FROZEN = auto()\n"
    "@dataclass\nclass Tree:\n    pass\n    children: 'list[Tree]'\n    states: dict[E, int] | None",
    "list[Tree]",
)
INSERT = ("OPEN =", "NEW = auto(); OPEN =")

CONFLICTS = [
    (types.ENUM, INSERT, "E.FROZEN has the value 3, but another one for the caller"),
    (types.ENUM, ("FROZEN", "CLOSED"), "E.CLOSED has the value 2, which is another member for the caller"),
    (types.ENUM, (*INSERT, "class E(", "class F(", "E = E(2)", "F | None = None"), "F.OPEN has the value 2"),
    (types.TEXT_ENUM, ("OPEN = 'o'", "OPEN = 'f'", "FROZEN = 'f'", "FROZEN = 'o'"), "E.OPEN has the value 'f'"),
    (types.FLAG, ("R = auto()", "X = auto(); R = auto()"), "E.R has the value 2"),
    (types.VALUES, INSERT, "E.OPEN has the value 2"),
    (types.GENERIC, ("A = 1", "A = 2"), "E.A has the value 2"),
    (NESTED, (*INSERT, "pass", "first: E"), "E.OPEN has the value 2"),
    (types.TUPLE, types.SWAP, "Rec.a has the position 1"),
    (types.ARRAY, ("b: int", "z: int = 0; b: int"), "Rec.z has the position 1, which is another field"),
]


def numbering(source, signature="(self, x: X) -> None"):
    """Return that of a method with the type of the field `x`."""
    hint = source.rpartition("x: ")[2].partition(" = ")[0]
    method = f"    @command\n    def run{signature.replace('X', hint)}: ..."
    # Within the module, because it is gone afterwards, and annotations may be text.
    describe = f"from {Numbering.__module__} import Numbering\nApp.run.numbering = Numbering.from_method(App.run)"
    return load(f"{source}\n{method}\n{describe}").run.numbering


@pytest.mark.slow_variants
@pytest.mark.parametrize("signature", ["(self, n: int, x: X) -> None", "(self) -> X"])
@pytest.mark.parametrize(("source", "edit", "text"), CONFLICTS, ids=range(len(CONFLICTS)))
def test_other_values_or_positions_conflict(source, edit, text, signature):
    """It makes no difference which side is older, and whether they are in a parameter or in the result."""
    old, new = numbering(source, signature), numbering(edited(source, *edit), signature)
    assert text in "; ".join(new.conflicts(old.encoded))
    assert old.conflicts(new.encoded)


HARMLESS = [*types.HARMLESS, (types.ARRAY, ("b: int = 0", "c: int = struct_field(default=0, name='b')"))]


@pytest.mark.slow_variants
@pytest.mark.parametrize(("source", "edit"), HARMLESS, ids=range(len(HARMLESS)))
def test_edits_that_need_no_migration_do_not_conflict(source, edit):
    """Nor does a renamed parameter, or a new one."""
    old, new = numbering(source), numbering(edited(source, *edit), "(self, y: X, z: int = 0) -> None")
    assert not old.encoded or not new.conflicts(old.encoded)
    assert not new.encoded or not old.conflicts(new.encoded)


def test_a_call_carries_only_what_can_be_misread():
    """That is nothing for records with named fields, and for members whose values spell their names."""
    spelled = edited(types.TEXT_ENUM, "'o'", "'open'", "'f'", "'FROZEN'")
    assert [checked_head(numbering(each).encoded) for each in (types.TREE, types.MODELS, spelled)] == [b""] * 3
    assert len(checked_head(Numbering.from_method(OLD.put).encoded)) < 34


def test_a_corrupt_numbering_conflicts():
    """No byte of it makes the comparison raise."""
    own = Numbering.from_method(OLD.put)
    description, call = split_checked(checked_head(own.encoded, b"fields") + b"call")
    assert (*split_description(description), call) == (own.encoded, b"fields", b"call")
    assert "corrupt" in own.conflicts(own.encoded[:-1])[0]
    for at in range(len(own.encoded)):
        for byte in range(256):
            own.conflicts(own.encoded[:at] + bytes([byte]) + own.encoded[at + 1 :])
