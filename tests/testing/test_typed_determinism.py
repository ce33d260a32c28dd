"""`check_determinism` with typed classes as people write them."""

import math
import os
import random
import subprocess
import sys
from dataclasses import dataclass
from datetime import UTC, datetime

import msgspec
import pytest

from octopii import TypedStateMachine, command, query
from octopii.testing import Cause, NotDeterministic, check_determinism
from tests.testing.typed_machines import Visits


@pytest.mark.integration
def test_a_class_that_stores_times_passes():
    """`datetime` works as state, argument and result, although the other processes have another clock."""
    at = datetime(1999, 1, 1, tzinfo=UTC)
    check_determinism(Visits, [Visits.note.encode(at), Visits.show.encode(at)] * 2)


@pytest.mark.integration
def test_a_stored_present_time_is_found():
    """The class also has times that are correct."""
    with pytest.raises(NotDeterministic, match=r"datetime\.now\(\)"):
        check_determinism(Visits, [Visits.note_now.encode()])


@pytest.mark.integration
def test_a_random_default_is_blamed_on_random_numbers():
    """The command only creates a record whose default is `uuid4`."""
    with pytest.raises(NotDeterministic) as caught:
        check_determinism(Visits, [Visits.note_with_any_id.encode()])
    assert caught.value.cause is Cause.RANDOM


def test_without_other_processes_the_error_admits_its_doubt():
    """One process cannot tell `uuid4` from a global variable."""
    with pytest.raises(NotDeterministic, match=r"uuid4.*other_processes=True"):
        check_determinism(Visits, [Visits.note_with_any_id.encode()], other_processes=False)


def run_with_hash_seed(seed, program):
    environment = {**os.environ, "PYTHONHASHSEED": str(seed)}
    return subprocess.run([sys.executable, "-c", program], env=environment, capture_output=True, text=True, check=False)


@pytest.mark.integration
@pytest.mark.parametrize(("agreeing", "option"), [(2, ""), (4, "hash_seeds=6")])
def test_a_loop_over_a_set_of_two_items_is_found(agreeing, option):
    """These two have the same order under the first hash seeds, and under that of the test's own process."""
    program = "print(*[f'a,{n}' for n in range(999) if [*dict.fromkeys(['a', str(n)]).keys() - {}.keys()][0] == 'a'])"
    *first, last = (set(run_with_hash_seed(seed, program).stdout.split()) for seed in range(agreeing + 2))
    everything = set.union(*first, last)
    names = min((set.intersection(*first) - last) | (everything - set.union(*first))).split(",")
    ran = run_with_hash_seed(
        0,
        "from octopii.testing import check_determinism; from tests.testing.typed_machines import Greeter; "
        f"check_determinism(Greeter, [Greeter.greet.encode({names})], {option})",
    )
    assert "likely cause: hash order" in ran.stderr


def test_the_number_of_hash_seeds_is_checked():
    """Without any, no other process would be compared."""
    with pytest.raises(ValueError, match="hash_seeds must be at least 1"):
        check_determinism(Visits, [], hash_seeds=0)


def test_the_error_shows_a_typed_call_and_no_bytes_of_the_state():
    """Nobody can read MessagePack. The attributes still have the bytes."""
    commands = [Visits.note_with_any_id.encode()]
    with pytest.raises(NotDeterministic) as caught:
        check_determinism(Visits, commands, other_processes=False)
    first, cause = str(caught.value).splitlines()
    assert first == "command 0 (note_with_any_id()) led to a different state"
    assert cause.startswith("  likely cause")
    assert caught.value.expected != caught.value.found


class Dice(TypedStateMachine, transactional=False):
    @command
    def throw(self) -> list[float]:
        return [random.random()]


def test_the_error_shows_typed_results_as_values():
    """The attributes still have the bytes."""
    with pytest.raises(NotDeterministic, match=r"expected: \('result', \[[\d.e-]+\]\)\n.*, \[[\d.e-]+\]\)$") as caught:
        check_determinism(Dice, [Dice.throw.encode()], other_processes=False)
    assert isinstance(caught.value.found[1], bytes)


@dataclass
class Parcel:
    currency: str = "EUR"
    weight: float = math.nan


class Label(msgspec.Struct, omit_defaults=True, frozen=True):
    currency: str = "EUR"


class Depot(TypedStateMachine, transactional=True):
    parcels: list[Parcel]
    labels: list[Label]
    ids: set[int]

    @command
    def fill(self) -> None:
        self.parcels.append(Parcel())
        self.ids.update([24, 16, 8])

    @command
    def loop_over_built_in_set(self) -> list[int]:
        return list(set(self.ids))

    @command
    def loop_over_copy(self) -> list[int]:
        return list(self.ids.copy())

    @command
    def compare_records(self) -> bool:
        return self.parcels[0] == Parcel()

    @command
    def look_for_nan(self) -> bool:
        return math.isnan(self.parcels[0].weight)

    @command
    def print_label(self) -> Label:
        self.labels.append(Label(self.parcels[0].currency))
        return self.labels[-1]

    @query
    def labels_of_parcels(self) -> list[Label]:
        return [Label(parcel.currency) for parcel in self.parcels]


NAN_IS_NEVER_EQUAL = pytest.mark.skipif(Parcel() != Parcel(), reason="this Python compares the fields one by one")


@pytest.mark.parametrize(
    ("method", "advice"),
    [
        (Depot.loop_over_built_in_set, r"set\(self.ids\)"),
        pytest.param(Depot.compare_records, "NaN", marks=NAN_IS_NEVER_EQUAL),
    ],
)
def test_difference_after_a_restore_names_its_cause(method, advice):
    """The snapshot is complete, but restores neither the table of a set nor the identity of NaN."""
    with pytest.raises(NotDeterministic, match=advice) as caught:
        check_determinism(Depot, [Depot.fill.encode(), method.encode()], other_processes=False)
    assert (caught.value.cause, caught.value.position) == (Cause.SNAPSHOT, 1)


@pytest.mark.parametrize("method", [Depot.loop_over_copy, Depot.look_for_nan, Depot.print_label])
def test_correct_use_of_restored_values_passes(method):
    """These commands follow the advice, or store a struct that omits its defaults."""
    check_determinism(Depot, [Depot.fill.encode(), method.encode()], other_processes=False)


def test_query_for_structs_that_omit_defaults_passes():
    """The check compares the bytes of results, and a restored instance has only a copy of the default."""
    check_determinism(Depot, [Depot.fill.encode()], queries=[Depot.labels_of_parcels.encode()], other_processes=False)
