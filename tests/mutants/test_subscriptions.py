"""The tests of watches and observed queries catch every known bug."""

import pytest

from tests.mutants.planting import Mutant, catchers
from tests.mutants.subscriptions import MUTANTS, families


@pytest.mark.integration
@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_known_bug_is_caught(mutant: Mutant) -> None:
    """With the bug, a test of this part fails."""
    assert catchers(mutant, families())["named"], f"nothing noticed: {mutant.name}"
