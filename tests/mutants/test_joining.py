"""The tests of member lists catch every known bug."""

import pytest

from tests.mutants.joining import MUTANTS, families
from tests.mutants.planting import Mutant, catchers

pytestmark = pytest.mark.integration


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_known_bug_is_caught(mutant: Mutant) -> None:
    """With the bug, a test of this part fails."""
    assert catchers(mutant, families())["named"], f"nothing noticed: {mutant.name}"
