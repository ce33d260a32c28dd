"""Runs the last release's tests against the present source:

    python -m tests.releases.last_release [PYTEST ARGUMENTS]

`SELECTION` has the tests of SQL, Django, workers and clients. `PUBLIC_SELECTION` adds those of the command line, typed
classes and Walrus, as far as they use only public names; `public_tests.py` has the rule. Paths among the arguments are
those of the release, and replace both lists, but the rule still applies to the files of `PUBLIC_SELECTION`.

A failure means that behaviour has changed. Restore the behaviour, unless one of the reasons in `accepted_failures.py`
applies: then list the test there.
"""

import os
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
)

MOVED_NAMES = (
    ("tests/jobs/test_order.py", "attempt, run_on_thread)", "attempt, *arguments)"),
    ("tests/worker/test_process_pool.py", "pool.open(", "pool.on_lease(15.0, None), pool.open("),
    # These tests count the statements of a node, and a client's first write now asks for the keys of a class.
    ("tests/sql/locking_connections.py", "INTEGER PRIMARY KEY, n)", "INTEGER PRIMARY KEY, n); DELETE FROM t"),
    # These follow the changelog, and create the directory of their archive.
    *(
        (f"tests/cli/{name}.py", line, f"({directory}).mkdir(); {line}")
        for name, directory, line in (
            ("shop_archive", "path / 'archive'", 'config = config_for(path / "node", archive='),
            (
                "test_archive",
                "tmp_path / 'archive'",
                'options = ["--initial-leader", "--bind", address, "--state-machine", "slow',
            ),
            ("test_archive", "tmp_path / 'archive'", '(tmp_path / "hashes.py").write_text'),
            ("test_history_sql", "tmp_path / 'a'", 'config = config_for(tmp_path / "node", archive='),
            ("test_member_list", "pods.directory / 'archive'", 'pods.listed, pods.options = 1, ["--archive"'),
            ("test_member_list", "pods.directory / 'archive'", 'pods.options = ["--archive", "archive"]'),
            ("test_member_list", "pods.directory / 'archive-2'", 'pods.options = ["--archive", "archive-2"]'),
            ("test_operations", "tmp_path / 'archive'", 'archive = str(tmp_path / "archive")'),
        )
    ),
    (
        "tests/cli/test_archive.py",
        'archive=tmp_path / "archive"), Sql',
        "archive=tmp_path.joinpath('archive').mkdir() or tmp_path / 'archive'), Sql",
    ),
    ("tests/cli/test_replay_stack.py", 'mktemp("swept")', 'mktemp("swept"); (path / "archive").mkdir()'),
    ("tests/integration/tills.py", "directory.mkdir(exist_ok=True)", "self.archive.mkdir(parents=True, exist_ok=True)"),
)
"""Files of the release that use an internal name which has moved, or need an upgrade step, with the old text and the
new one. Without these edits, their tests could not check the rest. Empty this when you add a release to `COMMITS`."""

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
        check_installation(directory, ROOT / "src")
        print(f"running the tests of release {LAST_RELEASE} against {ROOT / 'src'}", flush=True)
        return run_tests(directory, SELECTION, [*OPTIONS, *arguments], PUBLIC_SELECTION)


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
