"""The cheap forms under "Cost" in docs/typed-state.md do not grow with the container, unlike their originals."""

import gc
import json
import subprocess
import sys
import tracemalloc
from collections import OrderedDict
from contextlib import suppress

import pytest

from bench.typed_state import Case, Job
from octopii import CommandError
from tests.checks.tidy import ROOT

LIST = list[Job], "[Job(n) for n in range(size)]"
DICT = dict[int, Job], "{n: Job(n) for n in range(size)}"
ORDERED = OrderedDict[int, int], "OrderedDict.fromkeys(range(size), 0)"
SET = set[int], "set(range(size))"
IMPORTS = "import bisect; from octopii import CommandError\n"
APPEND = "self.it.append(Job(n))\n"
CHECK = "\nif n % 2: raise CommandError('no')\n"

FORMS = {
    "trim": (LIST, APPEND + "self.it = self.it[-size:]", APPEND + "del self.it[:-size]"),
    "filter a list": (LIST, "self.it = [job for job in self.it if job.rank != n]", "del self.it[n]"),
    "filter a dict": (DICT, "self.it = {key: job for key, job in self.it.items() if key != n}", "del self.it[n]"),
    "sort": (LIST, APPEND + "self.it.sort()", "bisect.insort(self.it, Job(n))"),
    "union": (SET, "self.it = self.it.union({size + n})", "self.it.update({size + n})"),
    "union operator": (SET, "self.it = self.it | {size + n}", "self.it |= {size + n}"),
    "pop": (DICT, "self.it.pop(n)" + CHECK, CHECK + "self.it.pop(n)"),
    "move_to_end": (ORDERED, "self.it.move_to_end(n)" + CHECK, CHECK + "self.it.move_to_end(n)"),
}


def cost(container, body, size):
    """Return the lines that the package runs in two calls, and the most bytes that these allocate, also in C."""
    apply, encode = Case(*container, IMPORTS + body).typed(size)
    lines = 0

    def trace(frame, event, _):
        nonlocal lines
        lines += event == "line"
        return trace if frame.f_globals.get("__name__", "").startswith("octopii") else None

    def call_twice(first):
        for number in first, first + 1:
            with suppress(CommandError):
                apply(encode(number))

    call_twice(0)
    before = sys.gettrace()
    gc.disable()
    try:
        sys.settrace(trace)
        call_twice(2)
        sys.settrace(before)
        tracemalloc.start()
        call_twice(4)
        return lines, tracemalloc.get_traced_memory()[1]
    finally:
        tracemalloc.stop()
        sys.settrace(before)
        gc.enable()


def grows(container, body):
    """Whether 1,000 further items cost any line, or half a reference each."""
    few_lines, few_bytes = cost(container, body, 30)
    lines, allocated = cost(container, body, 1030)
    return lines > few_lines or allocated > few_bytes + 1000 * 4


@pytest.mark.slow
def test_only_the_cheap_forms_are_independent_of_the_size():
    """If an original becomes cheap, it can leave the manual."""
    # In this process, tracemalloc would also count what the threads of pytest and of earlier tests allocate.
    output = subprocess.check_output([sys.executable, "-m", "tests.typed.test_cheap_forms"], cwd=ROOT)
    assert json.loads(output) == {name: {"original grows": True, "cheap form grows": False} for name in FORMS}


if __name__ == "__main__":
    growth = {
        name: {"original grows": grows(container, original), "cheap form grows": grows(container, cheap)}
        for name, (container, original, cheap) in FORMS.items()
    }
    json.dump(growth, sys.stdout)
