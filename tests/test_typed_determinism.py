"""`check_determinism` with typed classes as people write them."""

import os
import subprocess
import sys
from datetime import UTC, datetime

import pytest

from octopii.testing import Cause, NotDeterministic, check_determinism
from octopii.testing.created_sets import creates_sets
from tests.faulty_machines import Good, HashOrder
from tests.typed_machines import Greeter, Visits


@pytest.mark.integration
def test_a_class_that_stores_times_passes():
    """`datetime` works as state, argument and result, although the other processes have another clock."""
    check_determinism(Visits, [Visits.note.encode(datetime(1999, 1, 1, tzinfo=UTC))] * 2)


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
def test_a_loop_over_a_set_of_two_items_is_found():
    """These two have the same order under the first hash seeds, and under that of the test's own process."""
    orders = "print(*[''.join({'a', other}) for other in 'bcdefghijklmnopqrstuvwxyz'])"
    same = set.intersection(*(set(run_with_hash_seed(seed, orders).stdout.split()) for seed in range(3)))
    names = sorted(min(same))
    ran = run_with_hash_seed(
        0,
        "from octopii.testing import check_determinism; from tests.typed_machines import Greeter; "
        f"check_determinism(Greeter, [Greeter.greet.encode({names})])",
    )
    assert "likely cause: hash order" in ran.stderr


def test_only_code_that_creates_sets_needs_further_processes():
    """Other state machines of the module do not count, nor does a set that is sorted at once."""
    assert [creates_sets(cls()) for cls in (Greeter, HashOrder, Visits, Good)] == [True, True, False, False]
