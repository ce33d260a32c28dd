"""A program with typed state sends `heapq` and its records to other processes, with cloudpickle, joblib and a pool."""

import subprocess
import sys

import pytest

pytestmark = pytest.mark.integration

HEAPS = """
import heapq, inspect, multiprocessing, sys
from concurrent.futures import ProcessPoolExecutor
from heapq import heappop

import cloudpickle, joblib

def smallest(heap):
    return heappop(heap), "octopii" in sys.modules

if __name__ == "__main__":
    from octopii import TypedStateMachine

    class Waiting(TypedStateMachine, transactional=False):
        numbers: list[int]

    Waiting()
    assert not inspect.isbuiltin(heappop)
    assert cloudpickle.loads(cloudpickle.dumps(heappop)) is heappop
    calls = [joblib.delayed(heapq.heappop)([1, 2]), joblib.delayed(smallest)([3, 4])]
    assert joblib.Parallel(n_jobs=2)(calls) == [1, (3, False)]
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        assert pool.submit(heapq.heappop, [1, 2]).result() == 1
        assert pool.submit(smallest, [3, 4]).result() == (3, False)
"""

RECORDS = """
import contextlib
from dataclasses import dataclass, field

import cloudpickle, joblib, pydantic
from octopii import TypedStateMachine, command

{record}

class Shop(TypedStateMachine, transactional=True):
    order: Order = Order()

    @command
    def fail(self) -> None:
        self.order.count = 7
        raise KeyError

def doubled(order):
    order.count *= 2
    return order

def require_tracking():
    with contextlib.suppress(KeyError):
        shop.fail()
    assert shop.order.count == 1

shop = Shop()
require_tracking()
assert cloudpickle.loads(cloudpickle.dumps(Order(count=2))) == Order(count=2)
require_tracking()  # loading has assigned every attribute of the class again
if {is_sent}:
    assert joblib.Parallel(n_jobs=2)([joblib.delayed(doubled)(Order(count=2))]) == [Order(count=4)]
    require_tracking()
"""

# Because of their sets, msgspec decodes stand-ins for these dataclasses, and leaves no cache in the classes themselves.
FIELDS = "    count: int = 1\n    tags: set[str] = field(default_factory=set)\n"
OWN_SETATTR = "    def __setattr__(self, name, value):\n        super().__setattr__(name, value)"
CLASSES = {
    "dataclass": f"@dataclass\nclass Order:\n{FIELDS}",
    "slots": f"@dataclass(slots=True)\nclass Order:\n{FIELDS}",
    "own __setattr__": f"@dataclass\nclass Order:\n{FIELDS}{OWN_SETATTR}",
    "model": "class Order(pydantic.BaseModel):\n    count: int = 1",
}


def run(program, directory):
    (directory / "main.py").write_text(program)
    done = subprocess.run([sys.executable, "main.py"], cwd=directory, capture_output=True, text=True, timeout=120)
    assert done.returncode == 0, done.stderr


def test_workers_without_octopii_get_the_functions_of_heapq(tmp_path):
    """This holds for a function itself, and for one that another function has imported by name."""
    run(HEAPS, tmp_path)


@pytest.mark.parametrize("kind", CLASSES)
def test_records_of_the_main_program_travel_and_their_class_stays_tracked(kind, tmp_path):
    """Cloudpickle sends such a class by value, with its `__setattr__`. In another process, it loses the slots."""
    run(RECORDS.format(record=CLASSES[kind], is_sent=kind != "slots"), tmp_path)
