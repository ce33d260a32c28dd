"""The tests of rolling deploys catch every known bug."""

import pytest

from tests.mutants.deploys import MUTANTS, families
from tests.mutants.planting import Mutant, catchers

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_known_bug_is_caught(mutant: Mutant) -> None:
    """With the bug, the test of its rule fails."""
    assert catchers(mutant, families(mutant))["named"], f"nothing noticed: {mutant.name}"
