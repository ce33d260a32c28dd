"""The tests of the log catch every known bug."""

import pytest

from tests.mutants.planting import Mutant, locate
from tests.mutants.walrus import CATCHERS, MUTANTS, first_failure


@pytest.mark.heavy
@pytest.mark.timeout(400)
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_known_bug_is_caught(mutant: Mutant) -> None:
    """With the bug, the test for it fails."""
    assert first_failure(mutant) is not None, f"nothing noticed: {mutant.name}"


@pytest.mark.integration
def test_a_log_without_a_bug_passes() -> None:
    """Without the bug, the same test passes."""
    (mutant,) = (one for one in MUTANTS if one.name == "short read taken for whole")
    assert first_failure(mutant, harmless=True) is None


def test_each_mutant_has_a_test_that_is_there_to_catch_it() -> None:
    """Each mutant has its own test, and each class of bugs has a mutant."""
    assert {mutant.name for mutant in MUTANTS} == CATCHERS.keys()
    assert {mutant.number for mutant in MUTANTS} == {17, 18, 22}


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_the_target_of_each_mutant_exists(mutant: Mutant) -> None:
    """Each mutant names an existing function."""
    assert locate(mutant.target)
