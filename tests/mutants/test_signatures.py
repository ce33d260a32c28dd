"""A mutant that cannot be called counts as caught, although no test has seen its bug."""

import inspect

from tests.mutants.judging import SUITES
from tests.mutants.planting import locate


def accepts_arguments(wrong, right):
    """Whether one function can be called with all parameters of the other."""
    parameters = inspect.signature(right).parameters.values()
    positional = [None for each in parameters if each.kind in (each.POSITIONAL_ONLY, each.POSITIONAL_OR_KEYWORD)]
    keywords = {each.name: None for each in parameters if each.kind is each.KEYWORD_ONLY}
    try:
        inspect.signature(wrong).bind(*positional, **keywords)
    except TypeError:
        return False
    return True


def test_each_mutant_takes_the_arguments_of_its_target():
    """This fails when a target gets another parameter."""
    unfit = []
    for mutant in (each for mutants, _ in SUITES.values() for each in mutants):
        for target, build in ((mutant.target, mutant.build), *mutant.further):
            right = locate(target)[2]
            wrong = build(right)
            if inspect.isfunction(right) and inspect.isfunction(wrong) and not accepts_arguments(wrong, right):
                unfit.append(mutant.name)
    assert unfit == []
