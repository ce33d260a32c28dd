"""Django's own tests, from the source distribution of the installed version, on SQLite and on Octopii."""

import json
import os
import subprocess
import sys
from pathlib import Path

import pytest

from tests.django.foreign_suites import MIN_SHARE, download, read_outcomes

pytestmark = [pytest.mark.heavy, pytest.mark.timeout(7200)]

APPS = """
    admin_changelist aggregation annotations auth_tests basic bulk_create constraints dates datetimes db_functions
    delete expressions expressions_case expressions_window fixtures fixtures_regress get_or_create introspection lookup
    many_to_many migrations model_fields prefetch_related queries schema select_related sessions_tests timezones
    transaction_hooks transactions update
"""

LEFT_OUT = [
    f"model_fields.test_autofield.{size}AutoFieldTests.test_backend_range_{name}"
    for size in ("", "Big", "Small")
    for name in ("max_value_lookups", "save")
] + ["model_fields.test_autofield.BigAutoFieldTests.test_documented_range"]
"""They store the largest row id. Its refusal would end the transaction that the other tests of their class share."""

EXCEPTIONS = {
    *LEFT_OUT,
    "lookup.tests.LookupTests.test_regex_backreferencing",  # RE2 has none
    "select_related.tests.SelectRelatedTests.test_select_related_memory_leak",  # calls leave cycles of references
    # These are skipped, because they are for databases without a feature that a cluster has.
    "aggregation.tests.AggregateTestCase.test_string_agg_order_by_is_not_supported",
    "db_functions.test_uuid.TestUUID.test_uuid7_unsupported",
}
"""docs/internals/testing.md lists them."""

NEED_ROW_LOCKS = [
    # A writer waits for the turn, also if it wants another row, or has `nowait` or `skip_locked`.
    "get_or_create.tests.UpdateOrCreateTransactionTests.test_creation_in_transaction",
    "select_for_update.tests.SelectForUpdateTests.test_nowait_raises_error_on_block",
    "select_for_update.tests.SelectForUpdateTests.test_raw_lock_not_available",
    "select_for_update.tests.SelectForUpdateTests.test_skip_locked_skips_locked_rows",
    "select_for_update.tests.SelectForUpdateTests.test_for_update_after_from",  # looks for the syntax
]
"""Of the tests that Django skips on SQLite, because it has no `select_for_update()`.
docs/internals/testing.md counts them."""


def passing(tests, engine, left_out, apps=APPS):
    """Return the names of the tests that pass on a backend. Their output is in a file beside them."""
    results, settings = tests / f"{engine}.jsonl", Path(__file__).with_name("suite_settings.py")
    (tests / settings.name).write_bytes(settings.read_bytes())
    variables = {"SUITE_ENGINE": engine, "SUITE_RESULTS": str(results), "SUITE_LEFT_OUT": json.dumps(left_out)}
    command = [sys.executable, "runtests.py", f"--settings={settings.stem}", "--parallel=1", "--noinput", *apps.split()]
    with (tests / f"{engine}.log").open("wb") as log:
        subprocess.run(command, cwd=tests, env=os.environ | variables, stdout=log, stderr=log, check=False)
    return read_outcomes(results)[0]


def test_what_passes_on_sqlite_passes_on_octopii(tmp_path):
    """That holds for at least 99.5 % of the tests in 31 applications, and the manual lists the others."""
    tests = download("django", tmp_path) / "tests"
    expected = passing(tests, "django.db.backends.sqlite3", [])
    missing = expected - passing(tests, "octopii.django.db", LEFT_OUT)
    print(f"{len(expected) - len(missing):,} of {len(expected):,} tests pass")
    assert len(expected) > 4_000
    assert missing - EXCEPTIONS == set()
    assert len(missing) <= (1 - MIN_SHARE) * len(expected)


def test_select_for_update_passes_the_tests_that_need_no_row_locks(tmp_path):
    tests = download("django", tmp_path) / "tests"
    passed = passing(tests, "octopii.django.db", NEED_ROW_LOCKS, "select_for_update get_or_create filtered_relation")
    assert read_outcomes(tests / "octopii.django.db.jsonl")[1] == {}
    assert "select_for_update.tests.SelectForUpdateTests.test_for_update_requires_transaction" in passed
