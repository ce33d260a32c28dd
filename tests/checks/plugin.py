"""The pytest plugin of the checks: it selects the tests of one part, and tells timeouts from other failures."""

import asyncio
import dataclasses
import json
import subprocess
from pathlib import Path

import pytest

from octopii import CallTimeout
from tests.checks.shards import GATE, TABLES, find_part, is_only_slow, may_have_tests, slice_names
from tests.checks.steps import OUTCOMES_FILE, REPEAT_FILE, Outcomes
from tests.support.waiting import SlowStart

TIMEOUTS = (CallTimeout, SlowStart, subprocess.TimeoutExpired)
"""A plain `TimeoutError` and pytest's own time limit are left out: they also end a wait for a value that is wrong."""

TABLE_OF_PART = {
    each: table for table in TABLES.values() for name, part in table.items() for each in slice_names(name, part)
}


def pytest_addoption(parser):
    """Add the options behind PART and REPORTS in the Makefile."""
    parser.addoption("--part", choices=list(TABLE_OF_PART), help="run only the tests of the gate or of one shard")
    parser.addoption("--reports", type=Path, help="the directory that this run shares with tests/checks/steps.py")


def pytest_configure(config):
    """Record the outcomes in the process that gets the reports of all workers."""
    if config.option.reports and not hasattr(config, "workerinput"):
        config.pluginmanager.register(Recorder(config.option.reports / OUTCOMES_FILE))


def pytest_ignore_collect(collection_path, config):
    """Load only the folders and files that can have tests of the part."""
    part = config.option.part
    if part and collection_path.is_relative_to(config.rootpath):
        path = str(collection_path.relative_to(config.rootpath))
        if not may_have_tests(TABLE_OF_PART[part], part, path):
            return True
    return None  # False would overrule the other reasons to ignore a path


def pytest_collection_modifyitems(config, items):
    """Keep the tests of the part, or only the test that is to be repeated."""
    part = config.option.part
    if part:
        items[:] = [item for item in items if find_part(TABLE_OF_PART[part], _node_id(item), _markers(item)) == part]
    if config.option.reports and (config.option.reports / REPEAT_FILE).exists():
        repeated = (config.option.reports / REPEAT_FILE).read_text()
        items[:] = [item for item in items if _node_id(item) == repeated]


def pytest_itemcollected(item):
    """Give a slow test the time limit that it would have in `make test`, instead of that of the integration tests."""
    markers = _markers(item)
    if item.config.option.part == GATE and is_only_slow(markers) and "timeout" not in markers:
        item.add_marker(pytest.mark.timeout(item.config.getini("timeout")))


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport(item, call):
    """Mark the report of a timeout. Only a worker has the exception, but the attribute travels with the report."""
    report = yield
    # A test that is only slow has to pass at once, like those of `make test`.
    if call.excinfo is not None and _is_only_timeout(call.excinfo.value) and not is_only_slow(_markers(item)):
        report.timed_out_test = _node_id(item)
    return report


class Recorder:
    """Writes the `Outcomes` of a run.

    If all of its failures are timeouts, pytest exits with 0 and leaves the verdict to the step. So any other status
    is final, even that of a crash after the last test.
    """

    def __init__(self, path):
        self._path = path
        self._outcomes = Outcomes()
        self._has_other_failure = False

    def pytest_collectreport(self, report):
        self._has_other_failure |= report.failed
        self._outcomes.skipped += report.skipped

    def pytest_testnodedown(self, error):
        self._has_other_failure |= error is not None

    def pytest_runtest_logreport(self, report):
        self._outcomes.skipped += report.skipped and not hasattr(report, "wasxfail")
        if not report.failed:
            return
        if not hasattr(report, "timed_out_test"):
            self._has_other_failure = True
        elif report.timed_out_test not in self._outcomes.timed_out:  # its teardown may time out too
            self._outcomes.timed_out.append(report.timed_out_test)

    def pytest_sessionfinish(self, session, exitstatus):
        with self._path.open("x") as file:  # a second run in one step must not hide the timeouts of the first
            json.dump(dataclasses.asdict(self._outcomes), file)
        has_stopped_early = session.shouldfail or session.shouldstop
        has_only_timeouts = self._outcomes.timed_out and not self._has_other_failure
        if exitstatus == pytest.ExitCode.TESTS_FAILED and has_only_timeouts and not has_stopped_early:
            session.exitstatus = pytest.ExitCode.OK


def _is_only_timeout(error):
    """Whether this is a timeout that hides no other error, as a timeout in a `finally` block can."""
    if not isinstance(error, TIMEOUTS):
        return False
    while error := error.__cause__ or error.__context__:
        if not isinstance(error, (*TIMEOUTS, TimeoutError, asyncio.CancelledError)):
            return False
    return True


def _markers(item):
    return {mark.name for mark in item.iter_markers()}


def _node_id(item):
    """Return the node id without the group that xdist appends."""
    return f"{item.parent.nodeid}::{item.name}"
