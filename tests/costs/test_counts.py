"""What one command costs, in numbers that are the same on every machine."""

import multiprocessing
import sys
from concurrent.futures import ProcessPoolExecutor

import msgspec
import pytest

from octopii.sql.tables.stack import RESERVED_FRAMES
from tests.costs.counts import COUNTS_BYTECODES, Cost, Measured, measure_all

pytestmark = pytest.mark.xdist_group("counts")  # or each worker would measure all rows

LIMITS = {
    #                                       bytecodes, calls, system calls, wake-ups, log bytes, sent bytes, allocated
    "propose":                         Cost(19_670,    482,   10.2,         4,        200,       182,       34_100),
    "propose, then a pause":           Cost(28_113,    701,   18.5,         4,        200,       385,       52_100),
    "propose 8 times, then a pause":   Cost(20_722,    510,   11.2,         4,        200,       304,       35_400),
    "propose, 256 in flight":          Cost(402,       7.9,   0.08,         0.02,     15.8,      31.8,      2_250),
    "propose, in a follower":          Cost(7_856,     206,   10,           0,        200,       60,        15_400),
    "query, linearizable":             Cost(8_428,     204,   4,            4,        0,         60,         22_700),
    "query, lease":                    Cost(4_727,     124,   0,            4,        0,         0,          14_600),
    "query, stale":                    Cost(4_379,     105,   0,            4,        0,         0,          14_100),
    "idle tick":                       Cost(10_821,    289,   9.5,          0,        0,         211,       16_000),
    "client's propose, in the leader": Cost(18_376,    451,   12,           2,        200,       197,       31_900),
    "client's put, in the leader":     Cost(10_721,    255,   7,            0,        128,       147,        18_400),
    "client's propose, in the client": Cost(2_285,     61,    2,            0,        200,       45,        9_410),
    "HTTP put, 32 in flight":          Cost(2_255,     73,    0.2,          0.13,     38,        38,         8_140),
    "HTTP get, 32 in flight":          Cost(1_740,     58,    0.15,         0.13,     0,         2,          8_290),
    "typed: return a record":          Cost(21_425,    517,   10,           4,        208,       171,       38_900),
    "typed: query a record":           Cost(9_456,     237,   4,            4,        0,         58,         28_040),
    "typed: store a record, bulk":     Cost(3_352,     76.3,  0.2,          0.07,     90,        91,        7_400),
    "typed: write a number, bulk":     Cost(1_315,     26.8,  0.16,         0.07,     17.2,      17,        3_300),
    "typed: write a time, bulk":       Cost(2_346,     54.8,  0.16,         0.07,     17.2,      17,        3_350),
    "typed: return a record, bulk":    Cost(2_126,     39.8,  0.16,         0.07,     13.2,      13,        3_780),
    "typed: query a number, bulk":     Cost(788,       21.4,  0.07,         0.07,     0,         1,          3_000),
    "typed: query a record, bulk":     Cost(1_582,     34.4,  0.07,         0.07,     0,         1,          3_500),
    "tables: transfer, 8 in flight":   Cost(7_374,     225,   1.3,          0.5,      39,        34,         8_570),
    "job, in the table":               Cost(2_612,     59.3,  0,            0,        0,         0,          4_140),
    "Walrus append, SyncEach":         Cost(823,       27.8,  1.1,          0,        144,       0,          3_540),
    "Walrus append, NoFsync":          Cost(115,       1,     0,            0,        144,       0,          905),
    "Walrus batch append, 100 B":      Cost(5.99,      0.171, 0.005,        0,        109,       0,          130),
    "Walrus batch read, 100 B":        Cost(4.52,      0.0736,0.012,        0,        0,         0,          151),
    "Walrus read, 100 B":              Cost(322,       5,     0,            0,        0,         0,          1_340),
    "Walrus batch append, 64 KiB":     Cost(1_323,     30.5,  0.27,         0,        65_620,    0,          2_770),
    "Walrus batch read, 64 KiB":       Cost(1_030,     16.5,  1.1,          0,        0,         0,          71_600),
    "Walrus read, 64 KiB":             Cost(1_154,     20,    1,            0,        0,         0,          134_000),
}  # fmt: skip
"""Per command, per query and per tick; `tests/costs/counts.py` explains the columns.

Bytecodes, calls and allocated bytes were measured, and get some room. The other columns are maximums.
Only a release sets the measured columns anew; see CONTRIBUTING.md.
"""

BYTECODE_ROOM = 1.02
"""Bytecodes show added work that needs no further call, such as a check in a loop."""

ROOM = 1.1
"""For calls and allocated bytes. It leaves room to extract a function or to add a check. Do not raise it."""

ALLOCATION_FACTOR = 1.06 if sys.version_info >= (3, 13) else 1.0
"""The table is for Python 3.11 and 3.12. Later versions allocate up to 6 % more bytes for the same code."""

RESERVE_CALLS = {"tables: transfer, 8 in flight": 5 * RESERVED_FRAMES} if sys.version_info >= (3, 12) else {}
"""From Python 3.12 on, each of five statements checks its reserve of the stack with a chain of empty calls."""


@pytest.fixture(scope="module")
def measured() -> dict[str, Measured]:
    """The cost of each row today."""
    # In this process, the allocations of other threads would count, and an earlier test may have wrapped `heapq`.
    with ProcessPoolExecutor(1, multiprocessing.get_context("spawn")) as pool:
        return pool.submit(measure_all).result()


@pytest.mark.slow
@pytest.mark.parametrize("row", LIMITS)
def test_a_command_costs_no_more_than_its_limits(row: str, measured: dict[str, Measured]) -> None:
    """No row makes more Python calls, system calls or wake-ups, or writes or allocates more, than the table allows."""
    cost, limit = measured[row].cost, LIMITS[row]
    calls = limit.calls * ROOM + RESERVE_CALLS.get(row, 0)
    limit = msgspec.structs.replace(limit, calls=calls, allocated=limit.allocated * ROOM * ALLOCATION_FACTOR)
    exceeded = [
        f"{name}: {getattr(cost, name):.2f}, allowed are {getattr(limit, name):g}"
        for name in Cost.__struct_fields__
        if name != "bytecodes" and getattr(cost, name) > getattr(limit, name)
    ]
    assert not exceeded, f'{row} costs too much ({exceeded}). Run `python -m tests.costs.counts "{row}"` to see where.'


@pytest.mark.slow
@pytest.mark.skipif(not COUNTS_BYTECODES, reason="the table has no bytecodes for this version of Python")
@pytest.mark.parametrize("row", LIMITS)
def test_a_command_runs_no_more_bytecodes_than_its_limit(row: str, measured: dict[str, Measured]) -> None:
    """No row executes more instructions than the table allows. A count of 0 would mean that the counting is broken."""
    bytecodes, limit = measured[row].cost.bytecodes, LIMITS[row].bytecodes * BYTECODE_ROOM
    assert 0 < bytecodes <= limit, f'{row} costs too much. Run `python -m tests.costs.counts "{row}"` to see where.'


@pytest.mark.slow
def test_every_measured_row_has_limits(measured: dict[str, Measured]) -> None:
    """A new row needs limits, too."""
    assert measured.keys() == LIMITS.keys()
