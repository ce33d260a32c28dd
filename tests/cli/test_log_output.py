"""Where the log output of `octopii worker` goes, if the application has set up logging."""

import logging
import logging.config

import pytest

from octopii import task
from octopii.cli.task_modules import set_up_output
from octopii.jobs import hooks
from tests.worker.single_attempt import attempt

FILE, CONSOLE = {"handlers": ["file"]}, {"handlers": ["console"]}


@pytest.fixture
def configure(tmp_path, monkeypatch):
    """Return a function that calls `dictConfig`, with a handler for the file `log`. Undo all of that in the end."""
    monkeypatch.setattr(hooks, "HOOKS", [])
    loggers = [logging.root, logging.getLogger("octopii"), *logging.root.manager.loggerDict.values()]
    before = {each: dict(vars(each), handlers=each.handlers[:]) for each in loggers if isinstance(each, logging.Logger)}
    (tmp_path / "log").touch()
    seen = []

    def is_new(record):
        seen.append(record.msg)
        return seen.count(record.msg) == 1

    with (tmp_path / "log").open("w") as file:
        handlers = {
            "file": {"class": "logging.StreamHandler", "stream": file},
            "null": {"class": "logging.NullHandler"},
            "console": {"class": "logging.StreamHandler", "formatter": "marked"},
            "quiet": {"class": "logging.StreamHandler", "formatter": "marked", "level": "ERROR"},
            "picky": {"class": "logging.StreamHandler", "filters": [logging.Filter("shop")]},
            "once": {"class": "logging.StreamHandler", "filters": [is_new]},
        }
        usual = {"version": 1, "handlers": handlers, "formatters": {"marked": {"format": "application: %(message)s"}}}
        yield lambda settings: logging.config.dictConfig(usual | settings)
    for logger, attributes in before.items():
        vars(logger).update(attributes)
        logger.setLevel(attributes["level"])  # clears what it has cached


@pytest.mark.slow_variants
@pytest.mark.parametrize("is_late", [False, True])
@pytest.mark.parametrize(
    ("settings", "log_format", "in_file", "on_stderr"),
    [
        ({}, "text", 0, "own"),
        ({}, "json", 0, "json"),
        ({"root": {"handlers": ["null"]}}, "text", 0, "own"),
        ({"root": FILE}, "text", 1, "own"),
        ({"root": FILE}, "json", 1, "json"),
        ({"root": CONSOLE}, "text", 0, "application"),
        ({"root": {"handlers": ["console", "file"]}}, "json", 1, "json"),
        ({"root": {"handlers": ["quiet"]}}, "text", 0, "own"),
        ({"root": {"handlers": ["picky"]}}, "text", 0, "own"),
        ({"root": {"handlers": ["once"]}}, "text", 0, "own"),
        ({"root": CONSOLE, "loggers": {"octopii": {"propagate": False}}}, "text", 0, "own"),
        ({"loggers": {"octopii": FILE}}, "text", 1, "own"),
        ({"loggers": {"octopii": CONSOLE}}, "text", 0, "application"),
        ({"loggers": {"octopii": CONSOLE}}, "json", 0, "json"),
        ({"loggers": {"octopii": {"level": "CRITICAL"}}}, "text", 0, None),
    ],
    ids=str,
)
def test_a_failure_reaches_the_handlers_of_the_application(
    configure, tmp_path, capsys, monkeypatch, settings, log_format, in_file, on_stderr, is_late
):
    """Standard error gets it too, and once. That holds if only the job sets up logging, as by `django.setup()`."""
    other = logging.getLogger("asyncio")

    @task(retries=1)
    def burn() -> None:
        if is_late:
            configure(settings)
        raise OSError("on fire")

    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])  # without those of pytest
        vars(logging.getLogger("octopii")).update(handlers=[], propagate=True)
        if not is_late:
            configure(settings)
        set_up_output(log_format, [])
        attempt(burn)
    starts = {"{": "json", "a": "application"}
    lines = [line for line in capsys.readouterr().err.splitlines() if "has failed in attempt 1" in line]
    assert [starts.get(line[0], "own") for line in lines] == ([on_stderr] if on_stderr else [])
    assert (tmp_path / "log").read_text().count("OSError: on fire") == in_file
    assert other.disabled
