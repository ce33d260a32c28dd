"""Which parameters of a long test run in `make test`; `make integration` or `make heavy` runs the others."""

from collections.abc import Hashable, Iterable

import pytest
from _pytest.mark.structures import ParameterSet

from tests.mutants.planting import Mutant


def sample(values: Iterable[Hashable], *chosen: Hashable, integration: Iterable[Hashable] = ()) -> list[ParameterSet]:
    """Every value as a parameter. Those that are neither chosen nor left to `make integration` are heavy."""
    values = list(values)
    marks = dict.fromkeys(chosen, ()) | dict.fromkeys(integration, pytest.mark.integration)
    assert marks.keys() <= set(values)
    return [pytest.param(value, marks=marks.get(value, pytest.mark.heavy)) for value in values]


def representatives(values: Iterable[Hashable], *chosen: Hashable) -> list[ParameterSet]:
    """Every value as a parameter. Those that are not chosen are left to `make integration`."""
    values = list(values)
    return sample(values, *chosen, integration=[value for value in values if value not in chosen])


def one_of_each_class(mutants: Iterable[Mutant]) -> list[ParameterSet]:
    """Every mutant as a parameter; `make integration` runs the first of each class, and the others are heavy."""
    seen: set[int] = set()
    parameters = []
    for mutant in mutants:
        mark = pytest.mark.heavy if mutant.number in seen else pytest.mark.integration
        parameters.append(pytest.param(mutant, marks=mark))
        seen.add(mutant.number)
    return parameters
