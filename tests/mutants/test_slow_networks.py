"""The tests of slow links and disks catch every known bug."""

import pytest

from tests.mutants.planting import Mutant, catchers, locate
from tests.mutants.slow_networks import MUTANTS, families
from tests.support.sampling import one_of_each_class


@pytest.mark.parametrize("mutant", one_of_each_class(MUTANTS), ids=lambda mutant: mutant.name)
def test_a_known_bug_is_caught(mutant: Mutant) -> None:
    """With the bug, a short simulation fails."""
    caught = catchers(mutant, families())
    assert caught["named"], f"nothing noticed: {mutant.name}"


def test_the_target_of_each_mutant_exists() -> None:
    """Also of those that only `make heavy` plants."""
    assert all(locate(mutant.target) for mutant in MUTANTS)
