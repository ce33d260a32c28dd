"""The pytest plugin of the sweeps: tests that try new seeds until their share of a time budget is spent.

The first seed follows from the source. So the same source starts with the same seeds on every host, and each change
to it brings new ones. Without `--sweep-minutes`, each sweep tries only its first seed.
"""

import hashlib
import itertools
import shlex
import time

import pytest

from tests.checks.records import hash_files

NEW_SEEDS = range(10**6, 10**9)
"""Where the first seed lies. The fixed seeds of other tests are all below this range."""

MAX_SEED_SECONDS = 600
"""A seed that runs for this long after the end of its sweep hangs."""


def pytest_addoption(parser):
    """Add the options of the sweeps."""
    parser.addoption("--sweep-minutes", type=float, default=0.0, help="the time that all sweeps share")
    parser.addoption("--first-seed", type=int, help="the first seed of each sweep; by default it follows from src/")


def seed_of_source():
    """Return the first seed for the present files in src/."""
    digest = hashlib.sha256(repr(hash_files("src/")).encode()).hexdigest()
    return NEW_SEEDS[int(digest, 16) % len(NEW_SEEDS)]


def _first_seed(config):
    chosen = config.option.first_seed
    return seed_of_source() if chosen is None else chosen


def seconds_per_sweep(session):
    """Return the share of the budget that one case gets."""
    sweeps = sum("sweep" in item.fixturenames for item in session.items)
    workers = getattr(session.config, "workerinput", {}).get("workercount", 1)
    return session.config.option.sweep_minutes * 60 * min(1, workers / sweeps)


def pytest_collection_finish(session):
    """Let the time limit of a sweep follow from its budget. The usual limit would end a long one as a failure."""
    for item in session.items:
        if "sweep" in item.fixturenames:
            item.add_marker(pytest.mark.timeout(seconds_per_sweep(session) + MAX_SEED_SECONDS))


@pytest.fixture
def sweep(request):
    """Return a function that calls `check(seed)` with one new seed after another, up to the first failure.

    All cases of all sweeps get the same time, so a sweep with more parameters gets more of the budget.
    """

    def run(check):
        deadline = time.monotonic() + seconds_per_sweep(request.session)
        for count, seed in enumerate(itertools.count(_first_seed(request.config)), 1):
            try:
                check(seed)
            except BaseException as error:  # pytest's time limit is no `Exception`
                test = shlex.quote(request.node.nodeid)
                error.add_note(f"to repeat this: .venv/bin/pytest {test} --first-seed={seed}")
                error.add_note("when you have repaired the fault, keep this seed as a test")
                raise
            if time.monotonic() >= deadline:
                request.node.user_properties.append(("seeds", count))
                return

    return run


def pytest_report_header(config):
    """Print the first seed before a long run, which may be interrupted."""
    return f"the sweeps begin with seed {_first_seed(config)}" if config.option.sweep_minutes else []


def pytest_terminal_summary(terminalreporter):
    """Print how far each sweep has come."""
    passed = terminalreporter.stats.get("passed", [])
    counts = {report.nodeid: count for report in passed for name, count in report.user_properties if name == "seeds"}
    if counts:
        terminalreporter.section(f"runs from seed {_first_seed(terminalreporter.config)} on: {sum(counts.values()):,}")
        for test, count in sorted(counts.items()):
            terminalreporter.line(f"{count:7,}  {test}")
