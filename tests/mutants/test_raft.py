"""The tests of the Raft core catch every known bug."""

from types import SimpleNamespace

import pytest

from octopii.raft import quorum, state
from tests.mutants.planting import MissingTarget, Mutant, catchers, fails, locate, planted
from tests.mutants.raft import MUTANTS, families
from tests.support.sampling import one_of_each_class

SUITE = families(0)


@pytest.mark.parametrize("mutant", one_of_each_class(MUTANTS), ids=lambda mutant: mutant.name)
def test_a_known_bug_is_caught(mutant: Mutant) -> None:
    """With the bug, a claim of the paper or a scenario fails."""
    caught = catchers(mutant, SUITE)
    assert caught["claim"] or caught["scenario"], f"nothing noticed: {mutant.name}"


@pytest.mark.integration
def test_without_a_bug_nothing_fails() -> None:
    """Without a bug, the same checks pass."""
    failing = [name for family in SUITE.values() for name, check in family.items() if fails(check)]
    assert failing == []


def test_each_class_of_bug_has_a_mutant() -> None:
    """There is a mutant for every class of bugs in the core."""
    assert {mutant.number for mutant in MUTANTS} >= {1, 2, 3, 4, 5, 6, 7, 8, 9, 10, 11, 12}


def test_a_mutant_of_a_function_that_is_gone_fails_loudly() -> None:
    """A mutant whose function was renamed raises an error."""
    gone = Mutant("gone", 0, "octopii.raft.quorum:no_such_function", lambda right: right)
    with pytest.raises(MissingTarget, match="no_such_function"), planted(gone):
        pass


def test_a_mutant_is_planted_wherever_the_function_is_bound_and_taken_out_again() -> None:
    """Modules that imported the function by name get the wrong version too, and then the correct one."""
    right = quorum.joint_vote_result
    mutant = Mutant("marker", 0, "octopii.raft.quorum:joint_vote_result", lambda _: lambda *_: SimpleNamespace())
    with planted(mutant):
        assert quorum.joint_vote_result is not right
        assert state.joint_vote_result is quorum.joint_vote_result  # type: ignore[attr-defined]
    assert quorum.joint_vote_result is right
    assert state.joint_vote_result is right  # type: ignore[attr-defined]


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_the_target_of_each_mutant_exists(mutant: Mutant) -> None:
    """Each mutant names an existing function."""
    assert locate(mutant.target)
