"""Reading many topics in turn costs about as much as reading one."""

import sys
from pathlib import Path
from types import FrameType

import pytest

from octopii.walrus import Log, NoFsync

ENTRY = bytes(100)


class Cost:
    """Bytes read from the log's files, and calls of Python functions."""

    def __init__(self) -> None:
        self.size = 0
        self.calls = 0

    def count(self, _frame: FrameType, event: str, _argument: object) -> None:
        """Count a call; for `sys.setprofile`."""
        self.calls += event == "call"


def _read_in_turn(log: Log, topics: int, rounds: int) -> tuple[float, float]:
    """Read one entry of each topic, again and again. Returns bytes and calls for each entry."""
    cost = Cost()
    real = log._store.read

    def read(segment: object, position: int, size: int) -> bytes:
        cost.size += size
        return real(segment, position, size)  # type: ignore[arg-type]

    log._store.read = read  # type: ignore[method-assign]
    sys.setprofile(cost.count)
    try:
        for _ in range(rounds):
            for number in range(topics):
                assert log.read_next(f"t{number}", True) is not None
    finally:
        sys.setprofile(None)
        log._store.read = real  # type: ignore[method-assign]
    return cost.size / (topics * rounds), cost.calls / (topics * rounds)


@pytest.mark.slow
@pytest.mark.parametrize("batches", [True, False], ids=["batches", "single entries"])
def test_a_thousand_topics_in_turn(tmp_path: Path, batches: bool) -> None:
    """A read of one of 1,000 topics decodes at most 3 times the bytes, with at most 3 times the calls."""
    with Log(tmp_path / "log", fsync_schedule=NoFsync()) as log:
        for number in range(1000):
            entries = [ENTRY] * (300 if number == 0 else 12)
            if batches:
                log.batch_append_for_topic(f"t{number}", entries)
            else:
                for entry in entries:
                    log.append_for_topic(f"t{number}", entry)
        size, calls = _read_in_turn(log, 1000, 12)
        one_size, one_calls = _read_in_turn(log, 1, 280)
        assert size <= 3 * one_size
        assert calls <= 3 * one_calls
