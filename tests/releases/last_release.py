"""Runs the last release's tests against the present source, with no edit but the one that all its users make:

    python -m tests.releases.last_release [PYTEST ARGUMENTS]

`SELECTION` has the tests of SQL, Django, workers and clients. `PUBLIC_SELECTION` adds those of the command line, typed
classes and Walrus, as far as they use only public names; `public_tests.py` has the rule. Paths among the arguments are
those of the release, and replace both lists, but the rule still applies to the files of `PUBLIC_SELECTION`.

A failure means that behaviour has changed. Restore the behaviour, unless one of the reasons in `accepted_failures.py`
applies: then list the test there.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.releases.commits import LAST_RELEASE, ROOT, MissingHistory, unpack_without_source
from tests.releases.public_tests import find_public_tests

SELECTION = (
    # SQL and Django
    "tests/sql/test_*.py",
    "tests/cli/sql/test_*.py",
    "tests/django/test_*.py",
    "tests/integration/test_sql_reads.py",
    "tests/integration/test_sqlalchemy.py",
    # Jobs and workers
    "tests/jobs/test_*.py",
    "tests/worker/test_*.py",
    "tests/cli/test_job.py",
    "tests/cli/test_log_output.py",
    "tests/cli/test_worker*.py",
    "tests/integration/test_job_failures.py",
    "tests/integration/test_process_pools.py",
    "tests/integration/test_run_once.py",
    "tests/integration/test_worker_applications.py",
    # Clients, and their calls to real nodes
    "tests/client/**/test_*.py",
    "tests/node/test_arguments.py",
    "tests/node/test_caller_*.py",
    "tests/node/test_calls.py",
    "tests/node/test_environment.py",
    "tests/node/test_fork.py",
    "tests/node/test_idempotency.py",
    "tests/node/test_observe.py",
    "tests/node/test_own_mistakes.py",
    "tests/node/test_typed_calls.py",
    "tests/node/test_unreachable.py",
)
"""All tests of these files run."""

PUBLIC_SELECTION = ("tests/cli/test_*.py", "tests/typed/test_*.py", "tests/walrus/test_*.py")
"""Of these files, only the tests that `public_tests.py` chooses run, unless `SELECTION` has the file too."""

LEFT_OUT = (
    # These tests count internal calls, or pause whole processes.
    "--deselect=tests/client/api/test_many_waiters.py",
    "--deselect=tests/client/api/test_paused_holders.py",
    # It would compare the version of that release's chart with the version of the present package.
    "--deselect=tests/cli/test_deploy.py::test_the_chart_fits_the_image",
    # They expect one generation. Whether the name of the program begins a second one depends on the timing.
    "--deselect=tests/cli/test_archive.py::test_a_corrupt_snapshot_is_named",
    "--deselect=tests/cli/test_archive.py::test_a_directory_that_vanishes_is_noticed_at_the_next_write",
    # Their plain functions need the event loop, which the changelog names as a break. They leave coroutines that were
    # never awaited, and the warning about those fails whichever test comes next.
    "--deselect=tests/client/api/test_elections.py::test_a_plain_function_may_need_the_loop",
    "--deselect=tests/client/api/test_elections.py::test_a_plain_function_that_needs_the_loop_is_not_repeated_silently",
    # It commits on a second thread, which the changelog names as a break. It then keeps the turn from later tests.
    "--deselect=tests/sql/test_locking.py::test_a_holder_that_has_lost_its_turn_is_validated",
    # Its reader chooses no consistency, which is a break too. The error of that thread would fail the next test.
    "--deselect=tests/walrus/test_following.py::test_waiting_for_entries",
)

MOVED_NAMES = (
    ("tests/conftest.py", "from octopii.compat import deprecation", "from octopii.base import warn as deprecation"),
    ("tests/typed/test_member_names.py", "import BEFORE_SWITCH, set_within", "import set_within"),
    *(
        (f"tests/{name}.py", "environment.writes", "environment.effects")
        for name in (
            "sql/differential/members",
            "sql/test_comparison",
            "support/probe",
            "typed/test_nan",
            "typed/test_plain_python",
            "typed/test_transactions",
            "typed/test_unusual_records",
        )
    ),
    *(
        (f"tests/sql/{name}.py", f"machine._{member}", f"machine._octopii_file.{member}")
        for member, names in {
            "path": "differential/comparison test_checkpoints test_flags test_quick test_reads test_result_codes",
            "writer": "test_budget test_checkpoints test_connection_state test_free_pages test_large_transactions "
            "test_quick",
            "reader": "test_known_reads",
            "trial": "test_free_pages",
        }.items()
        for name in names.split()
    ),
    *((f"tests/sql/test_{name}.py", "checkpoints.IS_SUPPORTED", "True") for name in ("checkpoints", "free_pages")),
    ("tests/django/test_project.py", "sql.state_machine.DJANGO", "sql.database_file.DJANGO"),
    (
        "tests/sql/test_flags.py",
        'patch.setattr("octopii.sql.state_machine.cluster_version_of", lambda _: 5)',
        "for node in cluster.nodes.values():\n"
        '                patch.setattr(node._thread.state_machine.clock.octopii_environment, "cluster_version", 5)',
    ),
    ("tests/sql/test_reads.py", 'sql.SqliteStateMachine, "_holds_turn"', '"octopii.sql.client_queries.holds_turn"'),
    ("tests/sql/test_budget.py", "environment.replay_advice", "environment.effects.replay_advice"),
    ("tests/sql/test_free_pages.py", "prefers_in_place=False)", "prefers_in_place=False, on_step=bool)"),
    ("tests/typed/test_canonical.py", "environment.jobs", "environment.effects.jobs"),
    ("tests/replica/calls/ways_out.py", ").has_run_statement", ").query_run.has_run_statement"),
    (
        "tests/sql/test_frozen.py",
        "machine.clock.octopii_environment.may_change_code = True\n    return machine",
        "from octopii.machine_api.snapshot_options import MAY_CHANGE_CODE\n"
        "    with MAY_CHANGE_CODE.given(machine.clock.octopii_environment, True):\n"
        "        yield machine",
    ),
    (
        "tests/typed/checked_reuse.py",
        "standby.clock.octopii_environment.will_restore_again = True\n"
        "    standby.restore(data)\n"
        "    standby.clock.octopii_environment.will_restore_again = False",
        "from octopii.machine_api.snapshot_options import RESTORE, RestoreOptions\n"
        "    with RESTORE.given(standby.clock.octopii_environment, RestoreOptions(will_restore_again=True)):\n"
        "        standby.restore(data)",
    ),
)
"""Files of the release that use an internal name which has moved, with the old text and the new one. Without these
edits, their tests would fail although no behaviour has changed. Empty this when you add a release to `COMMITS`."""

WITHOUT_CHOICE = re.compile(r"(class \w+\((?:[\w.]+, )*(?:octopii\.)?TypedStateMachine(?:, [\w.\[\]]+)*)\)")
"""The head of a class, also within a string, that gets `transactional=False` as the upgrade demands. Remove this and
`GENERATED_CLASSES` when you add a release to `COMMITS`."""

GENERATED_CLASSES = (
    ("tests/cli/test_check.py", '(", transactional=True", "")', '("transactional=True", "transactional=False")'),
    (
        "tests/typed/differential/classes.py",
        '{"transactional": True} if transactional else {}',
        '{"transactional": transactional}',
    ),
)
"""Files that build such a class in another way, with the old text and the new one."""

OPTIONS = ("-n", "3", "--dist=worksteal", "-m", "not heavy", "--randomly-seed=1", "--timeout=900", *LEFT_OUT)
"""The arguments of the command come later, and so override these options."""


def run_python(directory, *arguments, **options):
    """Run Python without PYTHONPATH, which could lead to another source or to the present tests."""
    environment = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
    return subprocess.run([sys.executable, *arguments], cwd=directory, env=environment, check=False, **options)


def check_installation(directory, source):
    """Exit unless the installed Octopii is `source`. Child processes then get it too, whatever their environment."""
    code = "import octopii; print(octopii.__file__)"
    found = run_python(directory, "-c", code, stdout=subprocess.PIPE, text=True).stdout.strip()
    if Path(found).resolve() != source / "octopii/__init__.py":
        sys.exit(
            f"{sys.executable} imports {found or 'no Octopii'} instead of the package in {source}; "
            "run `make install` in this clone, and use its .venv/bin/python"
        )


def follow_moves(directory):
    """Correct the names of `MOVED_NAMES` in the release's files."""
    for name, old, new in MOVED_NAMES:
        text = (directory / name).read_text(encoding="utf-8")
        if old not in text:
            sys.exit(f"{name} has no line {old!r}; correct MOVED_NAMES in tests/releases/last_release.py")
        (directory / name).write_text(text.replace(old, new), encoding="utf-8")


def add_keyword(directory):
    """Write `transactional=False` into the release's classes that have made no choice."""
    for path in directory.rglob("*.py"):
        text = path.read_text(encoding="utf-8")
        path.write_text(WITHOUT_CHOICE.sub(r"\1, transactional=False)", text), encoding="utf-8")


def add_keyword_to_generated(directory):
    """Make the edits of `GENERATED_CLASSES` in the release's files."""
    for name, old, new in GENERATED_CLASSES:
        text = (directory / name).read_text(encoding="utf-8")
        (directory / name).write_text(text.replace(old, new), encoding="utf-8")


def find_files(directory, *patterns):
    """Return the relative paths of the files that match."""
    return {path.relative_to(directory).as_posix() for pattern in patterns for path in directory.glob(pattern)}


def find_public_files(directory, pattern):
    """Return the files with a public test. The others are never imported, so their internals are free to move."""
    files = {file for file in find_files(directory, pattern) if find_public_tests(directory, file)}
    if not files:
        sys.exit(f"{pattern} matches no public test; correct PUBLIC_SELECTION in tests/releases/last_release.py")
    return files


def install_plugin(directory, name):
    """Copy a plugin beside the release's tests, and return the options that load it."""
    shutil.copy(Path(__file__).with_name(f"{name}.py"), directory)
    return ["-p", name]


def run_tests(directory, selection, arguments, public_selection=()):
    """Run the tests in a directory with the accepted failures, and return pytest's exit status."""
    options = [*install_plugin(directory, "accepted_failures"), "--continue-on-collection-errors"]
    paths = list(selection)
    if public_selection:
        whole = find_files(directory, *selection)
        public_only = sorted(find_files(directory, *public_selection) - whole)
        options += [*install_plugin(directory, "public_tests"), "-o", f"public_only={' '.join(public_only)}"]
        for pattern in public_selection:
            paths += sorted(find_public_files(directory, pattern) - whole)

    options += ["-o", f"testpaths={' '.join(paths)}"]
    return run_python(directory, "-m", "pytest", *options, *arguments).returncode


def main(arguments):
    """Unpack the last release, run its tests, and return pytest's exit status."""
    with tempfile.TemporaryDirectory(prefix="octopii-last-release-") as name:
        directory = Path(name)
        try:
            unpack_without_source(LAST_RELEASE, directory)
        except MissingHistory as error:
            sys.exit(str(error))

        (directory / "src").mkdir()  # a test of the Dockerfile checks that all that it copies exists
        follow_moves(directory)
        add_keyword(directory)
        add_keyword_to_generated(directory)
        check_installation(directory, ROOT / "src")
        print(f"running the tests of release {LAST_RELEASE} against {ROOT / 'src'}", flush=True)
        return run_tests(directory, SELECTION, [*OPTIONS, *arguments], PUBLIC_SELECTION)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
