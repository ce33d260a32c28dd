"""A recursion of triggers holds a limited number of bytes."""

import pytest

from octopii.machine_api.background import QueryInterrupted
from octopii.sql.engine import recursion
from octopii.sql.flags import encode_flags
from octopii.version import CLUSTER_VERSION
from tests.sql.member import Member
from tests.sql.mistakes import document_with_trigger

RECURSIVE = encode_flags({"recursive_triggers"})
UPDATE = "UPDATE document SET version = 1"


@pytest.fixture(autouse=True)
def low_limits(monkeypatch):
    monkeypatch.setattr(recursion, "MAX_RECURSION_BYTES", 1 << 20)
    monkeypatch.setattr(recursion, "MAX_TRIAL_GROWTH_BYTES", 8 << 20)


@pytest.mark.parametrize("version", [6, 7, CLUSTER_VERSION])
def test_recursion_on_a_large_row_ends_early_from_version_7_on(version):
    """Before that, it fails at the full depth, with the released text."""
    member = Member(*document_with_trigger("AFTER", 100_000))
    member.environment.cluster_version = version
    assert ("MAX_RECURSION_BYTES" in member.execute(RECURSIVE + UPDATE).message) is (version >= 7)


def test_recursion_has_its_full_depth_again_after_that_error():
    """Many large rows at one level do not add up either."""
    member = Member(
        *document_with_trigger("AFTER", 100_000),
        "CREATE TABLE t (n, body)",
        "CREATE TRIGGER down AFTER INSERT ON t WHEN new.n BEGIN INSERT INTO t VALUES (new.n - 1, new.body); END",
    )
    assert "MAX_RECURSION_BYTES" in member.execute(RECURSIVE + UPDATE).message
    insert = "INSERT INTO t SELECT 90, zeroblob(5000) FROM json_each('[1, 2, 3]')"
    assert member.execute(RECURSIVE + insert).row_count == 3


def test_trial_is_interrupted_if_the_recursion_writes_no_row():
    """The remedy of the message works."""
    member = Member(*document_with_trigger("BEFORE", 200_000))
    with pytest.raises(QueryInterrupted, match="recursive_triggers off"):
        member.begin(RECURSIVE + UPDATE)
    assert member.begin(UPDATE).row_count == 1
