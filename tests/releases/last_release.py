"""Runs the last release's unchanged tests of SQL, Django, workers and clients against the present source:

    python -m tests.releases.last_release [PYTEST ARGUMENTS]

Paths among the arguments are those of the release, and replace `SELECTION`. A failure means that behaviour has changed.
Restore the behaviour, unless one of the reasons in `accepted_failures.py` applies: then list the test there.
"""

import os
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.releases.commits import LAST_RELEASE, ROOT, MissingHistory, unpack_without_source

PATHS_OF_1_4 = (
    "tests/node/test_closing.py",
    "tests/node/test_default_ttl.py",
    "tests/node/test_elections.py",
    "tests/node/test_fences.py",
    "tests/node/test_kv.py",
    "tests/node/test_leases.py",
    "tests/node/test_left_threads.py",
    "tests/node/test_lock*.py",
    "tests/node/test_registration.py",
    "tests/node/test_watch.py",
)
"""Later releases have these files in tests/client/api. Release 1.4 also has the tests of workers in tests/jobs."""

SELECTION = (
    # SQL and Django
    "tests/sql/test_*.py",
    "tests/cli/sql/test_*.py",
    "tests/django/test_*.py",
    "tests/integration/test_sql_reads.py",
    "tests/integration/test_sqlalchemy.py",
    # Jobs and workers
    "tests/jobs/test_*.py",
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
    # Files whose folder depends on the release
    *(PATHS_OF_1_4 if LAST_RELEASE == "1.4" else ("tests/worker/test_*.py",)),
)

LEFT_OUT = ("--deselect=tests/client/api/test_many_waiters.py", "--deselect=tests/client/api/test_paused_holders.py")
"""These tests count internal calls, or pause whole processes."""

OPTIONS = ("-n", "3", "--dist=worksteal", "-m", "not heavy", "--randomly-seed=1", "--timeout=900", *LEFT_OUT)
"""The arguments of the command come later, and so override these options."""

PLUGIN = Path(__file__).with_name("accepted_failures.py")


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


def run_tests(directory, selection, arguments):
    """Run the tests in a directory with the accepted failures, and return pytest's exit status."""
    shutil.copy(PLUGIN, directory)
    options = ["-p", PLUGIN.stem, "-o", f"testpaths={' '.join(selection)}", "--continue-on-collection-errors"]
    return run_python(directory, "-m", "pytest", *options, *arguments).returncode


def main(arguments):
    """Unpack the last release, run its tests, and return pytest's exit status."""
    with tempfile.TemporaryDirectory(prefix="octopii-last-release-") as name:
        directory = Path(name)
        try:
            unpack_without_source(LAST_RELEASE, directory)
        except MissingHistory as error:
            sys.exit(str(error))

        check_installation(directory, ROOT / "src")
        print(f"running the tests of release {LAST_RELEASE} against {ROOT / 'src'}", flush=True)
        return run_tests(directory, SELECTION, [*OPTIONS, *arguments])


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
