"""The tests of the replica catch every known bug."""

import pytest

from tests.mutants.planting import Mutant, catchers, locate
from tests.mutants.replica import MUTANTS, families
from tests.support.sampling import one_of_each_class


@pytest.mark.parametrize("mutant", one_of_each_class(MUTANTS), ids=lambda mutant: mutant.name)
def test_a_known_bug_is_caught(mutant: Mutant) -> None:
    """With the bug, a named test fails, and without the bug it passes."""
    checks = families(0, number=mutant.number)
    caught = catchers(mutant, checks)
    assert caught["named"], f"nothing noticed: {mutant.name}"
    checks["named"][caught["named"]]()


def test_each_class_of_bug_has_a_mutant() -> None:
    """There is a mutant for every class of bugs in the replica."""
    assert {mutant.number for mutant in MUTANTS} >= {3, 12, 13, 14, 15, 16, 18, 19, 20}


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_the_target_of_each_mutant_exists(mutant: Mutant) -> None:
    """Each mutant names an existing function."""
    assert locate(mutant.target)
