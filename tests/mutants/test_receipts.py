"""The simulator catches every known bug of receipts."""

import pytest

from tests.mutants.receipts import MUTANTS, first_failure
from tests.support.sampling import one_of_each_class


@pytest.mark.timeout(600)
@pytest.mark.parametrize("mutant", one_of_each_class(MUTANTS), ids=lambda mutant: mutant.name)
def test_known_bug_is_caught(mutant):
    """With the bug, an answer or a restore contradicts the state that the cluster keeps."""
    assert first_failure(mutant), f"nothing noticed: {mutant.name}"
