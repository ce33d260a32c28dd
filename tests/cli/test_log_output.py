"""Where the log output of `octopii worker` goes, if the application has set up logging."""

import logging
import logging.config

import pytest

from octopii import task
from octopii.cli.task_modules import set_up_output
from octopii.jobs import hooks
from tests.jobs.test_attempts import attempt, raises

FILE = {"handlers": ["file"]}


@pytest.fixture
def configure(tmp_path, monkeypatch):
    """Return a function that calls `dictConfig`, with a handler for the file `log`. Undo all of that in the end."""
    monkeypatch.setattr(hooks, "HOOKS", [])
    loggers = [logging.root, logging.getLogger("octopii"), *logging.root.manager.loggerDict.values()]
    before = {each: dict(vars(each), handlers=each.handlers[:]) for each in loggers if isinstance(each, logging.Logger)}
    (tmp_path / "log").touch()
    with (tmp_path / "log").open("w") as file:
        handlers = {
            "file": {"class": "logging.StreamHandler", "stream": file},
            "null": {"class": "logging.NullHandler"},
        }
        yield lambda settings: logging.config.dictConfig({"version": 1, "handlers": handlers, **settings})
    for logger, attributes in before.items():
        vars(logger).update(attributes)
        logger.setLevel(attributes["level"])  # clears what it has cached


@pytest.mark.parametrize(
    ("settings", "log_format", "in_file", "on_stderr"),
    [
        ({}, "text", 0, 1),
        ({}, "json", 0, 1),
        ({"root": {"handlers": ["null"]}}, "text", 0, 1),
        ({"root": FILE}, "text", 1, 0),
        ({"root": FILE}, "json", 1, 1),
        ({"loggers": {"octopii": FILE}}, "text", 1, 0),
        ({"loggers": {"octopii": FILE}}, "json", 1, 1),
        ({"loggers": {"octopii": {"level": "CRITICAL"}}}, "text", 0, 0),
    ],
    ids=str,
)
def test_a_failure_reaches_the_handlers_of_the_application(
    configure, tmp_path, capsys, monkeypatch, settings, log_format, in_file, on_stderr
):
    """Standard error gets it if there are none, or as JSON. Loggers of others that were disabled stay so."""
    other = logging.getLogger("asyncio")
    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])  # without those of pytest
        vars(logging.getLogger("octopii")).update(handlers=[], propagate=True)
        configure(settings)
        set_up_output(log_format, [])
        logging.getLogger("octopii.worker").info("on fire" if in_file or on_stderr else "")
        attempt(task(raises(OSError("on fire"))))
    counts = [text.count("on fire") for text in ((tmp_path / "log").read_text(), capsys.readouterr().err)]
    assert (counts, other.disabled) == ([2 * in_file, 2 * on_stderr], True)


def test_a_job_that_sets_up_logging_does_not_silence_its_failure(configure, tmp_path, monkeypatch):
    """A task may call `django.setup()` only when it first runs."""

    @task
    def late() -> None:
        configure({"root": FILE})
        raise OSError("on fire")

    with monkeypatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        vars(logging.getLogger("octopii")).update(handlers=[], propagate=True)
        set_up_output("text", [])
        attempt(late)
    assert "OSError: on fire" in (tmp_path / "log").read_text()
