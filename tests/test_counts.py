"""What one command costs, in numbers that are the same on every machine. Lower a limit when you have improved it."""

import heapq
import sys

import msgspec
import pytest

from tests.counts import Cost, Measured, measure_all

LIMITS = {
    #                                       calls, system calls, wake-ups, log bytes, sent bytes, allocated
    "propose":                         Cost(276,   5.2,          4,        104,       98,         24_500),
    "propose, then a pause":           Cost(455,   11.5,         4,        104,       232,        40_000),
    "propose 8 times, then a pause":   Cost(304,   6.1,          4,        104,       162,        26_000),
    "propose, 256 in flight":          Cost(6.8,   0.05,         0.02,     15.5,      31,         2_500),
    "propose, in a follower":          Cost(104,   5,            0,        104,       30,         8_700),
    "query, linearizable":             Cost(204,   4,            4,        0,         60,         26_000),
    "query, lease":                    Cost(117,   0,            4,        0,         0,          17_000),
    "query, stale":                    Cost(98,    0,            4,        0,         0,          16_000),
    "idle tick":                       Cost(283,   9.5,          0,        0,         192,        18_500),
    "client's propose, in the leader": Cost(252,   7,            2,        104,       114,        24_500),
    "client's put, in the leader":     Cost(258,   7,            0,        128,       147,        21_000),
    "client's propose, in the client": Cost(72,    2,            0,        104,       45,         11_000),
    "job, in the table":               Cost(61,    0,            0,        0,         0,          5_000),
    "Walrus append, SyncEach":         Cost(28,    1.1,          0,        144,       0,          4_400),
    "Walrus append, NoFsync":          Cost(1,     0,            0,        144,       0,          1_200),
    "Walrus batch append, 100 B":      Cost(0.19,  0.005,        0,        109,       0,          160),
    "Walrus batch read, 100 B":        Cost(0.1,   0.012,        0,        0,         0,          240),
    "Walrus read, 100 B":              Cost(6,     0,            0,        0,         0,          1_700),
    "Walrus batch append, 64 KiB":     Cost(31,    0.27,         0,        65_620,    0,          3_400),
    "Walrus batch read, 64 KiB":       Cost(18,    1.1,          0,        0,         0,          80_000),
    "Walrus read, 64 KiB":             Cost(21,    1,            0,        0,         0,          140_000),
}  # fmt: skip
"""Maximum per command, per query and per tick; `tests/counts.py` explains the columns."""

ALLOCATION_FACTOR = 1.06 if sys.version_info >= (3, 13) else 1.0
"""The table is for Python 3.11 and 3.12. Later versions allocate up to 6 % more bytes for the same code."""


@pytest.fixture(scope="module")
def measured() -> dict[str, Measured]:
    """The cost of each row today."""
    with pytest.MonkeyPatch.context() as patch:
        for name, function in vars(heapq).items():  # a typed class of an earlier test may have wrapped them
            patch.setattr(heapq, name, getattr(function, "__wrapped__", function))
        return measure_all()


@pytest.mark.parametrize("row", LIMITS)
def test_a_command_costs_no_more_than_its_limits(row: str, measured: dict[str, Measured]) -> None:
    """No row makes more Python calls, system calls or wake-ups, or writes or allocates more, than the table allows."""
    cost = measured[row].cost
    limit = msgspec.structs.replace(LIMITS[row], allocated=LIMITS[row].allocated * ALLOCATION_FACTOR)
    exceeded = [
        f"{name}: {getattr(cost, name):.2f}, allowed are {getattr(limit, name)}"
        for name in Cost.__struct_fields__
        if getattr(cost, name) > getattr(limit, name)
    ]
    assert not exceeded, f'{row} costs too much ({exceeded}). Run `python -m tests.counts "{row}"` to see where.'


def test_every_measured_row_has_limits(measured: dict[str, Measured]) -> None:
    """A new row needs limits, too."""
    assert measured.keys() == LIMITS.keys()
