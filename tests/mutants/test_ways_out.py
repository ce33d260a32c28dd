"""The test of the ways out of a node catches a bug on each of them."""

import pytest

from tests.mutants.ways_out import MUTANTS, first_failure
from tests.support.sampling import one_of_each_class


@pytest.mark.parametrize("mutant", one_of_each_class(MUTANTS), ids=lambda mutant: mutant.name)
def test_known_bug_is_caught(mutant):
    """With the bug, a caller gets an unconfirmed result, or never gets a confirmed one."""
    assert first_failure(mutant), f"nothing noticed: {mutant.name}"
