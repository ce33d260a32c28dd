"""`octopii worker`: the real executable, with a real node."""

import contextlib
import importlib
import json
import signal
import sys
import time

import pytest

from octopii import JobFailed
from octopii.cli.stop_requests import SAME_REQUEST_SECONDS
from tests.cli.processes import invoke, one_line, signal_another_thread
from tests.node.cluster import free_addresses
from tests.support.linux import require_linux
from tests.support.processes import TIMEOUT_SECONDS, WorkerProcess, close_all

TASKS = """
import logging, multiprocessing, os, threading, time
from octopii import task

@task(queue="mail")
def wait_for(path: str) -> str:
    print("waits for", path)
    logging.getLogger(__name__).info("is at work")
    while not os.path.exists(path):
        time.sleep(0.01)
    return path

@task(cron="0 2 1 1 *")
def report() -> None: ...

@task
def refuse() -> None:
    raise ValueError("\\x1b[2J")

@task
async def block_loop() -> None:
    print("blocks")
    time.sleep(3600)

@task
def leave_thread() -> None:
    threading.Thread(target=time.sleep, args=(3600,), daemon=False).start()

@task
def end_child() -> int:
    context = multiprocessing.get_context("fork")
    started = context.Event()
    child = context.Process(target=lambda: (started.set(), time.sleep(20)))
    child.start()
    started.wait()
    child.terminate()
    child.join()
    return child.exitcode
"""


@pytest.fixture
def directory(tmp_path, monkeypatch):
    """Return a directory. What is imported from it is forgotten after the test."""
    monkeypatch.setattr(sys, "path", [entry for entry in sys.path if entry])
    monkeypatch.setattr(sys, "path_importer_cache", {})
    yield tmp_path
    for name in [name for name in sys.modules if name.startswith("bakery")]:
        del sys.modules[name]


@pytest.fixture
def start(octopii_cluster, directory):
    """Return a function that starts a worker; it returns the process, a client and the module of the tasks."""
    cluster, workers = octopii_cluster(None, nodes=1), []
    (directory / "bakery.py").write_text(TASKS)
    sys.path.insert(0, str(directory))

    def start(*arguments, prefix=()):
        arguments = [*arguments, "--cluster", cluster.addresses[1]]
        workers.append(WorkerProcess(arguments, directory / f"{len(workers)}.log", cwd=directory, prefix=prefix))
        workers[-1].start()
        return workers[-1], cluster.client, importlib.import_module("bakery")

    yield start
    close_all(workers)


@pytest.mark.integration
def test_a_signal_lets_jobs_finish_and_a_second_returns_them(start, directory):
    """The worker names its tasks, shows their output as text, and takes no job after the first signal.

    The copy of the first signal that a launcher passes on does not count.
    """
    require_linux("/proc")
    worker, client, tasks = start("bakery.py", "--concurrency", 2, "--grace", "inf")
    with pytest.raises(JobFailed):
        client.enqueue(tasks.refuse).result(TIMEOUT_SECONDS)
    short, endless, third = (client.enqueue(tasks.wait_for, name) for name in ("short", "endless", "third"))
    worker.wait_for_log("endless")
    signal_another_thread(worker.process.pid, signal.SIGTERM)
    worker.wait_for_log("s for 2 jobs")
    worker.process.send_signal(signal.SIGTERM)
    time.sleep(SAME_REQUEST_SECONDS)
    (directory / "short").touch()
    assert short.result(TIMEOUT_SECONDS) == "short"
    assert worker.end(signal.SIGINT) == 0
    assert [(job.info().state, job.info().attempts) for job in (endless, third)] == [("queued", 1), ("queued", 0)]
    assert "the task bakery.wait_for in the queue mail\n" in worker.log
    assert "the task bakery.report in the queue default, with the schedule 0 2 1 1 * (UTC)\n" in worker.log
    assert "INFO is at work" in worker.log
    assert "ValueError: \\x1b[2J" in worker.log


@pytest.mark.integration
def test_an_ignored_signal_stays_ignored_and_the_grace_time_ends(start):
    """With --queue, the other tasks are left alone. Log output is JSON on request."""
    ignoring = ("sh", "-c", 'trap "" INT; exec "$@" >/dev/null', "sh")
    worker, client, tasks = start("bakery", "--queue", "mail", "--grace", 0.2, "--log-format", "json", prefix=ignoring)
    other, job = client.enqueue(tasks.refuse), client.enqueue(tasks.wait_for, "endless")
    worker.wait_for_log("is at work")
    worker.process.send_signal(signal.SIGINT)
    assert worker.end() == 0
    messages = [json.loads(line)["message"] for line in worker.log.splitlines()]
    assert [text for text in messages if "received" in text] == ["the worker has received SIGTERM"]
    assert (job.info().state, other.info().attempts) == ("queued", 0)


@pytest.mark.integration
def test_jobs_cannot_keep_the_process_alive(start):
    """Neither by a blocked event loop, nor by a thread. And a job's child process ends at SIGTERM as usual."""
    hurried = (sys.executable, "-c", "import sys, octopii.cli.worker as w; w.STOP_SECONDS = 1; del sys.argv[0]; "
               "from octopii.cli import main; main()")  # fmt: skip
    worker, client, tasks = start("bakery", prefix=hurried)
    assert client.enqueue(tasks.end_child).result(TIMEOUT_SECONDS) == -signal.SIGTERM
    client.enqueue(tasks.leave_thread).result(TIMEOUT_SECONDS)
    assert worker.end() == 10
    worker, client, tasks = start("bakery", "--grace", 0, prefix=hurried)
    client.enqueue(tasks.block_loop)
    worker.wait_for_log("blocks")
    assert worker.end() == 10
    assert "did not stop in time" in worker.log


@pytest.mark.integration
def test_a_ttl_that_the_cluster_refuses_ends_the_worker(start):
    """Another start would not help, so the status is that of a wrong setting."""
    worker, _, _ = start("bakery", "--ttl", 0.01)
    assert worker.process.wait(TIMEOUT_SECONDS) == 2
    assert "octopii: --ttl: " in worker.log


@pytest.mark.integration
def test_a_worker_waits_for_its_cluster(directory):
    """It says so, and a signal ends it meanwhile."""
    (directory / "bakery.py").write_text(TASKS)
    [address] = free_addresses(1)
    worker = WorkerProcess(["bakery", "--cluster", address, "--timeout", 0.2], directory / "log", cwd=directory)
    with contextlib.closing(worker):
        worker.start()
        worker.wait_for_log(address)
        assert worker.end() == 0


@pytest.mark.parametrize(
    ("source", "words", "text"),
    [
        ("", ["bakerie"], "No module named 'bakerie'; it has to be installed or in the current directory"),
        ("", ["bakerie.py"], "there is no file "),
        ("", ["bakery:app"], "name only the module, bakery"),
        ("", [""], "Empty module name"),
        ("", ["../outside.py"], "is neither installed nor in the current directory"),
        ("", ["signal.py"], "signal.py has the name of another module"),
        ("", ["./bakery/tasks.py"], "the module bakery.tasks has no function with @task"),
        ("", ["bakery/"], "the module bakery has no function with @task"),
        ("\n1 / 0", ["bakery.tasks"], "bakery/tasks.py:2)"),
        ("raise SystemExit(0)", ["bakery.tasks"], "cannot import the module bakery.tasks: SystemExit: 0"),
        (TASKS, ["bakery.tasks", "--queue", "male"], "no task is in the queue 'male'; the queues are default, mail"),
        (TASKS, ["bakery.tasks", "--concurrency", 0], "concurrency has to be a whole number from 1"),
        ("", ["bakery", "--processes", 0], "--processes has to be a whole number from 1 to 1,000"),
        ("", ["bakery", "--processes", 1001], "--processes has to be a whole number from 1 to 1,000"),
        ("", ["bakery", "--processes", 2, "--concurrency", 8], "leave --concurrency out"),
        ("", ["bakery", "--max-jobs", 5], "--max-jobs replaces a child process, so it needs --processes"),
        ("", ["bakery", "--processes", 2, "--max-memory", 0], "--max-memory has to be at least 1"),
        (TASKS, ["bakery.tasks", "--grace", "nan"], "grace has to be a number of seconds"),
        (TASKS, ["bakery.tasks", "--ttl", -1], "ttl has to be"),
        (TASKS, ["bakery.tasks", "--max-blocked", -1], "--max-blocked has to be"),
    ],
    ids=lambda value: " ".join(map(str, value)) if isinstance(value, list) else "",
)
def test_a_wrong_module_or_option_is_one_line(directory, source, words, text):
    """It names the cause, and the status is 2."""
    (directory / "project" / "bakery").mkdir(parents=True)
    for path in ("outside.py", "project/signal.py", "project/bakery/tasks.py"):
        (directory / path).write_text(source)
    ran = invoke("worker", *words, "--cluster", *free_addresses(1), cwd=directory / "project")
    assert (ran.returncode, text in one_line(ran)) == (2, True), ran.stderr
