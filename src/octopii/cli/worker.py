"""`octopii worker`: runs the tasks and schedules of modules as a process.

The worker has a thread of its own. So the main thread sees signals, and can end the process, whatever the jobs do.
"""

import io
import logging
import os
import queue
import signal
import sys
import threading
from pathlib import Path
from types import ModuleType
from typing import Annotated, Final

import typer

from octopii.cli.common import Cluster, cluster_command, duration_option, fail, load_module
from octopii.cli.exit_codes import EXIT_FAILED, EXIT_SLOW_STOP, EXIT_USAGE
from octopii.cli.log_output import LogFormatOption, set_up_logging
from octopii.client.api.leases import MAX_BLOCKED_TTLS
from octopii.client.api.locks import DEFAULT_TTL
from octopii.errors import ConfigError, TtlTooShort
from octopii.fork import call_after_fork
from octopii.log_text import get_logger
from octopii.node.descriptors import raise_descriptor_limit
from octopii.worker.worker import DEFAULT_CONCURRENCY, DEFAULT_GRACE_SECONDS, BlockingWorker

logger: Final = get_logger("octopii.worker")

STOP_SECONDS = 10.0
"""Seconds after the grace time for returning the unfinished jobs; then the process exits without that."""


@cluster_command()
def worker(
    cluster: Cluster,
    modules: Annotated[
        list[str], typer.Argument(metavar="MODULE", help="Modules with tasks, such as shop.tasks or shop/tasks.py.")
    ],
    concurrency: Annotated[int, typer.Option(metavar="N", help="Jobs that run at a time.")] = DEFAULT_CONCURRENCY,
    queues: Annotated[
        list[str] | None,
        typer.Option("--queue", metavar="NAME", help="Run only the tasks of this queue; repeat for each."),
    ] = None,
    ttl: Annotated[
        float | None,
        duration_option(f"Time after which its jobs return if this worker is gone; default: {DEFAULT_TTL:g}s."),
    ] = None,
    max_blocked: Annotated[
        float | None,
        duration_option(f"The same if its event loop is blocked; default: {MAX_BLOCKED_TTLS:g} times --ttl."),
    ] = None,
    grace: Annotated[
        float, duration_option("Time for running jobs to finish when it stops.", minimum=0)
    ] = DEFAULT_GRACE_SECONDS,
    log_format: LogFormatOption = "text",
) -> None:
    """Run the tasks and schedules of modules until SIGTERM or Ctrl-C.

    The modules have to be installed or in the current directory. After a signal, running jobs have the grace time to
    finish, and the rest return to their queues. A second signal ends the grace time.

    \b
    Example:
      octopii worker shop --concurrency 16 --queue mail
    """
    loaded = [_load(module) for module in modules]
    with cluster.connect() as client:
        try:
            made = BlockingWorker(
                client, *loaded, concurrency=concurrency, queues=queues, ttl=ttl, grace=grace, max_blocked=max_blocked
            )
        except ValueError as error:
            fail(str(error), EXIT_USAGE)
        _set_up_output(log_format, loaded)
        raise_descriptor_limit()
        try:
            _run(made, grace)
        except TtlTooShort as error:
            fail(f"--ttl: {error}", EXIT_USAGE)
        except RuntimeError as error:
            fail(str(error), EXIT_FAILED)


def _load(text: str) -> ModuleType:
    """Import a module by its name or its path; raises `ConfigError`."""
    if ":" in text:
        raise ConfigError(
            f"name only the module, {text.partition(':')[0]}: a worker runs all its tasks", field="module"
        )
    if not text.endswith(".py") and os.sep not in text:
        return load_module(text, label=text, field="module")
    path = Path(os.path.abspath(text))
    if not path.exists():
        raise ConfigError(f"there is no file {path}", field="module")
    # Tasks are named after their module, so it needs the name by which the application imports it.
    roots = [root for root in {Path(os.path.abspath(entry)) for entry in ("", *sys.path)} if root in path.parents]
    if not roots:
        text = f"{text} is neither installed nor in the current directory; start the worker where it can be imported"
        raise ConfigError(text, field="module")
    name = ".".join(path.relative_to(max(roots)).with_suffix("").parts).removesuffix(".__init__")
    module = load_module(name, label=name, field="module")
    if path.is_file() and not path.samefile(getattr(module, "__file__", None) or os.devnull):
        raise ConfigError(f"{text} has the name of another module, {module!r}; rename it", field="module")
    return module


def _set_up_output(log_format: str, modules: list[ModuleType]) -> None:
    """Show what tasks log, unless their modules have set up logging, and what they print without a delay."""
    handler = set_up_logging(log_format)
    if not logging.root.handlers:
        logging.root.addHandler(handler)
        for module in modules:
            own = logging.getLogger(module.__name__.partition(".")[0])
            own.setLevel(own.level or logging.INFO)
    if isinstance(sys.stdout, io.TextIOWrapper):
        sys.stdout.reconfigure(line_buffering=True)


def _run(made: BlockingWorker, grace: float) -> None:
    """Run a worker until it has stopped; raises the error that has ended it."""
    events: queue.SimpleQueue[int] = queue.SimpleQueue()  # signals, and 0 for the end; a handler may call its `put`
    for number in (signal.SIGTERM, signal.SIGINT):
        if signal.getsignal(number) != signal.SIG_IGN:
            _handle(number, events)
    for task in sorted(made.tasks, key=lambda task: (task.queue, task.name)):
        schedule = "" if task._ticks is None else f", with the schedule {task._ticks.definition}"
        logger.info("the worker has the task %s in the queue %s%s", task.name, task.queue, schedule)
    made._ended.add_done_callback(lambda _: events.put(0))
    with made:
        while received := events.get():
            _exit_after(grace + STOP_SECONDS)
            made.stop()
            logger.info("the worker has received %s", signal.Signals(received).name)
            grace = 0.0
        _exit_after(STOP_SECONDS)  # Python waits for threads that jobs have started


def _handle(number: int, events: queue.SimpleQueue[int]) -> None:
    """Put a signal into `events`. Not so in a child that a job forks: `multiprocessing` ends those with SIGTERM."""
    before = signal.signal(number, lambda _number, _frame: events.put(number))
    call_after_fork(lambda: signal.signal(number, before))


def _exit_after(seconds: float) -> None:
    """End the process if it still runs after this time."""

    def end() -> None:
        logger.error("the worker did not stop in time, and exits: a job blocks its event loop, or has left a thread")
        os._exit(EXIT_SLOW_STOP)

    timer = threading.Timer(min(seconds, threading.TIMEOUT_MAX), end)
    timer.daemon = True
    timer.start()
