"""The parent's side of `--processes`, with shell scripts as children that misbehave."""

import asyncio
import errno
import os
import signal
import subprocess

import pytest

from octopii import task
from octopii.jobs.tasks import WorkerCluster
from octopii.worker import processes
from octopii.worker.child_messages import Ready, encode_message
from octopii.worker.processes import MAX_FAILED_STARTS, ProcessPool
from tests.support.waiting import until
from tests.worker.single_attempt import claimed

pytestmark = pytest.mark.integration


class Scripts:
    """Starts a script for each child. With `is_ready`, it has said that it has the task."""

    def __init__(self, script, *, is_ready):
        self.script, self.is_ready, self.children = script, is_ready, []

    def __call__(self, channel, lifeline):
        if self.is_ready:
            os.write(channel, encode_message(Ready(["work"], 30 << 20)))
        command = ["sh", "-c", self.script]
        self.children.append(subprocess.Popen(command, stdin=channel, pass_fds=[lifeline], start_new_session=True))
        return self.children[-1]


def run_pool(spawn, scenario, max_memory=None):
    """Run `scenario(pool, errors)` with an open pool of one child, and check that no descriptor is left."""

    async def main():
        before, errors = len(os.listdir("/dev/fd")), []
        pool = ProcessPool(spawn, 1, ["work"], max_jobs=None, max_memory=max_memory)
        pool.open(lambda: None, errors.append)
        pool.on_lease(15.0, WorkerCluster(b"id", "node:5001"))
        try:
            await scenario(pool, errors)
        finally:
            await pool.close()
        await until(lambda: len(os.listdir("/dev/fd")) <= before, "its descriptors are closed")

    asyncio.run(main())


def no_memory(_channel, _lifeline):
    raise OSError(errno.ENOMEM, "no memory")


@pytest.mark.parametrize(("spawn", "text"), [(no_memory, "no memory"), (None, "not imported the tasks within 0.01 s")])
def test_a_pool_gives_up_on_children_that_do_not_start(monkeypatch, spawn, text):
    """The system refuses them, or they hang; those are killed."""
    monkeypatch.setattr(processes, "START_SECONDS", 0.01)
    monkeypatch.setattr(processes, "RESTART_SECONDS", 0.01)
    scripts = Scripts("sleep 600", is_ready=False)

    async def scenario(pool, errors):
        await until(lambda: errors, "it has given up")
        assert (text in str(errors[0]), pool.room(1)) == (True, 0)

    run_pool(spawn or scripts, scenario)
    assert [child.returncode for child in scripts.children] == ([] if spawn else [-signal.SIGKILL] * MAX_FAILED_STARTS)


def test_a_child_that_does_not_exit_is_killed(monkeypatch):
    """A job may have left a thread."""
    monkeypatch.setattr(processes, "EXIT_SECONDS", 0.01)
    scripts = Scripts("sleep 600", is_ready=True)
    run_pool(scripts, lambda pool, _: until(lambda: pool.room(1), "the child is ready"))
    assert scripts.children[0].wait(20) == -signal.SIGKILL


@pytest.mark.parametrize(("max_memory", "warnings"), [(20 << 20, 1), (40 << 20, 0)])
def test_a_limit_below_the_memory_of_an_idle_child_gets_a_warning(caplog, max_memory, warnings):
    """Each job would start a new interpreter."""
    scripts = Scripts("cat >/dev/null", is_ready=True)
    run_pool(scripts, lambda pool, _: until(lambda: pool.room(1), "the child is ready"), max_memory)
    assert caplog.text.count("has 30 MiB before its first job") == warnings


def test_a_job_is_not_blamed_for_a_child_that_dies_before_it_has_begun():
    """It has no outcome, so its worker gives it back. So it does if no child is left for it."""

    async def scenario(pool, _errors):
        outcomes, ended, work = [], [], task(lambda: None)
        await until(lambda: pool.room(1), "the child is ready")
        attempt = pool.start(claimed(), work, outcomes.append, ended.append)
        assert pool.start(claimed(), work, outcomes.append, ended.append) is None
        await until(lambda: ended, "the attempt has ended")
        assert (ended, outcomes, attempt.has_outcome) == ([attempt], [], False)

    run_pool(Scripts("head -c 1 >/dev/null", is_ready=True), scenario)
