"""When `make applications` fails. The outcomes here are made up."""

import pytest

from tests.applications import __main__ as target
from tests.applications.runs import Application, Run

NAMES = [f"test_{number}" for number in range(1_000)]


@pytest.mark.parametrize(
    ("on_sqlite", "failed", "listed", "problems"),
    [
        (1_000, 0, 0, []),
        (1_000, 5, 5, []),
        (1_000, 2, 1, ["pytest: test_1: refused"]),
        (1_000, 6, 6, ["pytest: less than 99.5% of what passes on SQLite passes on Octopii"]),
        (0, 0, 0, ["pytest: only 0 pass on SQLite in tests, and 900 should"]),
    ],
)
def test_only_a_few_listed_failures_are_accepted(monkeypatch, tmp_path, on_sqlite, failed, listed, problems):
    """A run that is broken on both databases is a problem too."""
    outcomes = {
        target.SQLITE: (set(NAMES[:on_sqlite]), {}),
        target.OCTOPII: (set(NAMES[failed:on_sqlite]), dict.fromkeys(NAMES[:failed], "refused")),
    }
    monkeypatch.setattr(target, "execute", lambda application, run, engine: outcomes[engine])
    monkeypatch.setattr(target, "MANUAL", tmp_path / "applications.md")
    target.MANUAL.write_text(" ".join(f"`{name}`" for name in NAMES[:listed]))
    application = Application("pytest", [Run("tests", "", 900)], uses_django=False, needs_source=False)
    assert target.compare(application) == problems
