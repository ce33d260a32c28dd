"""A restore warns if a new `__post_init__` overwrites stored values."""

import pytest

from tests.typed.edits import edited, load, written

OLD = """
@dataclass(frozen=True)
class Line:
    name: str

@dataclass
class Invoice:
    net: int
    lines: frozenset[Line]
    total: int = 0
    #method

class App(TypedStateMachine, transactional=True):
    invoices: dict[int, list[Invoice]]

    @command
    def add(self, total: int) -> None:
        self.invoices[len(self.invoices)] = [Invoice(100, frozenset(map(Line, "abc")), total)]
"""

OVERWRITES = "def __post_init__(self): self.total = 120"
VALIDATES = "def __post_init__(self): assert self.net"


def restored_totals(old, *edits):
    """Store several blocks of invoices, and return the totals that the edited class restores."""
    before = load(old)()
    for total in [107, 0] * 5:
        before.add(total)
    after = load(edited(old, *edits))()
    after.restore(written(before))
    return {invoice.total for (invoice,) in after.invoices.values()}


@pytest.mark.parametrize(
    ("record", "method"),
    [
        ("@dataclass\nclass Invoice", OVERWRITES),
        ("@dataclass\nclass Invoice", f"note: str = ''\n    {OVERWRITES}"),
        ("class Invoice(Struct, array_like=True, tag=True)", OVERWRITES),
        ("class Invoice(Struct, omit_defaults=True, rename='upper')", OVERWRITES),
        ("@dataclass(frozen=True)\nclass Invoice", "def __post_init__(self): object.__setattr__(self, 'total', 120)"),
    ],
)
def test_overwritten_value_warns_once(record, method, fresh_log):
    """The method still decides the restored value."""
    assert restored_totals(edited(OLD, "@dataclass\nclass Invoice", record), "#method", method) == {120}
    (text,) = fresh_log.messages
    assert text.startswith("App.invoices: Invoice.__post_init__ has overwritten stored values of total")


def test_method_that_replaces_only_the_default_keeps_stored_values(fresh_log):
    """That is the first remedy of the warning."""
    assert restored_totals(OLD, "#method", OVERWRITES, "= 120", "= self.total or 120") == {107, 120}
    assert not fresh_log.messages


def test_derived_field_is_computed_again_without_a_warning(fresh_log):
    """That is the second remedy of the warning."""
    assert restored_totals(OLD, "#method", OVERWRITES, "int = 0", "int = field(default=0, compare=False)") == {120}
    assert not fresh_log.messages


@pytest.mark.parametrize(
    "edits",
    [
        (),
        ("net: int", "net: float"),
        ("name: str", "name: str\n    count: int = 1", "assert self.net", "self.total = self.total or 107"),
        ("name: str", "name: str\n    count: int = 1"),
        ("int = 0", "int = 0\n    tax: int = 0", "assert self.net", "self.tax = 20"),
    ],
)
def test_harmless_edit_gets_no_warning(edits, fresh_log):
    """A method that validates or fills a new field loses nothing, even if the encoding of the record changes."""
    assert restored_totals(OLD, "#method", VALIDATES, *edits) <= {107, 0}
    assert not fresh_log.messages


def test_value_that_cannot_be_compared_does_not_fail_the_restore():
    """The method gives the field a value of another type."""
    assert restored_totals(OLD, "#method", OVERWRITES, "120", "'text'") == {"text"}
