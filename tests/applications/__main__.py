"""`make applications`: runs other people's applications on an SQLite file and on Octopii, and compares the outcomes.

    python -m tests.applications [APPLICATION ...]

docs/internals/applications.md has the results. The output of each run stays in build/applications.

- Migrations run on an SQLite file and on three nodes. Afterwards, each table has to have the same definition, indexes
  and number of rows in both. Optuna starts from a database of its release 0.9, and JupyterHub from a few tables that
  stand in for its oldest schema. peewee runs ten migrations of ours, each with and without a transaction.
- Scenarios are short programs that call an application's Python API, on a file and on three nodes. Each step has to
  have the same result, and the tables are compared afterwards. They start no web server.
- Django's tests run on a file, and on the single node that Django's test runner starts. Most of them roll back their
  transaction.
- Tests for SQLAlchemy create many databases, in files and in memory. In the run on Octopii, a plugin gives their
  `sqlite://` URLs Octopii's dialect, and starts a single node for each database. Optuna's tests for database servers
  use `octopii://` and three nodes.

The target fails if less than 99.5 % of an application's outcomes agree, or if a test fails only on Octopii and that
page does not name it. The applications run in a network namespace that has only a loopback interface. MLflow's
telemetry is turned off.
"""

import os
import shlex
import shutil
import subprocess
import sys
import sysconfig
import tempfile
from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack
from functools import partial
from importlib import metadata
from pathlib import Path

from octopii.django import DjangoSqlite
from octopii.sql import SqliteStateMachine
from octopii.testing.cluster import LocalCluster
from tests.applications.runs import APPLICATIONS
from tests.django.foreign_suites import MIN_SHARE, download, read_outcomes

ROOT = Path(__file__).resolve().parents[2]
OUTPUT = ROOT / "build" / "applications"
SOURCES = Path(sys.prefix) / "sources"
MANUAL = ROOT / "docs" / "internals" / "applications.md"
SQLITE, OCTOPII = "django.db.backends.sqlite3", "octopii.django.db"

MAX_RUN_SECONDS = 1800
"""Ends a run that hangs. Wagtail's tests, the longest run, need ten minutes on a slow and busy host."""

ADDRESSES = {number: f"127.0.0.{number}:5001" for number in (1, 2, 3)}
RECOMMENDED_URL = "sqlite+octopii://127.0.0.1,127.0.0.2,127.0.0.3:5001?transactions=locking"
"""The form that the manual recommends needs one port for all nodes. It is free in our own network namespace."""

WITHOUT_NETWORK = ["unshare", "--map-root-user", "--net", "sh", "-c", 'ip link set lo up && exec "$@"', "sh"]
"""Runs a command in a network namespace that has only a loopback interface."""


def execute(application, run, engine):
    """Return the tests that pass in a run, and the errors of those that fail. Raises `TimeoutExpired`."""
    log = OUTPUT / f"{application.name}-{run.name}-{'octopii' if engine == OCTOPII else 'sqlite'}.log"
    results = log.with_suffix(".jsonl")
    results.write_text("")
    with ExitStack() as stack:
        # After a timeout, the node of Django's test runner may still be stopping.
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(ignore_cleanup_errors=True)))
        database = str(directory / "application.db")
        has_recommended_url = engine == OCTOPII and run.has_three_nodes and not application.uses_django
        if engine == OCTOPII and run.has_three_nodes:
            state_machine = DjangoSqlite if application.uses_django else SqliteStateMachine
            cluster = LocalCluster(state_machine, directory=directory, election_timeout=1.0, heartbeat_interval=0.1)
            if has_recommended_url:
                cluster.addresses = ADDRESSES
            database = ",".join(stack.enter_context(cluster).addresses.values())
        url = f"{'octopii' if engine == OCTOPII else 'sqlite'}:///{database}"
        paths = [Path(__file__).with_name("programs"), ROOT / "tests" / "django"]
        variables = {name: value for name, value in os.environ.items() if not name.startswith("OCTOPII_")} | {
            "DO_NOT_TRACK": "1",
            "MLFLOW_DISABLE_TELEMETRY": "true",
            "PYTHONHASHSEED": "0",
            "PYTHONPATH": os.pathsep.join(map(str, paths)),
            "SUITE_DATABASE": database,
            "SUITE_ENGINE": engine,
            "SUITE_RESULTS": str(results),
            "SUITE_URL": RECOMMENDED_URL if has_recommended_url else url,
            "TMPDIR": str(directory),
            **{name: value.format(url=url) for name, value in run.variables.items()},
        }
        command = run.command.format(packages=sysconfig.get_path("purelib"))
        output = stack.enter_context(log.open("wb"))
        subprocess.run(
            [sys.executable, "-m", *shlex.split(command)],
            cwd=SOURCES / application.name if application.needs_source else directory,
            env=variables,
            stdin=subprocess.DEVNULL,
            stdout=output,
            stderr=output,
            timeout=MAX_RUN_SECONDS,
        )
    return read_outcomes(results)


def kind(name):
    return next((f"{each}s" for each in ("migration", "step", "table") if name.startswith(f"{each} ")), "tests")


def compare(application):
    """Print the counts of an application, and return its problems."""
    problems, expected_count, missing_count = [], 0, 0
    for run in application.runs:
        with ThreadPoolExecutor() as pool:
            (expected, broken), (passed, errors) = pool.map(partial(execute, application, run), (SQLITE, OCTOPII))
        missing = expected - passed
        counts = (
            f"{sum(kind(name) == each for name in expected & passed):,} of "
            f"{sum(kind(name) == each for name in expected):,} {each}"
            for each in sorted(set(map(kind, expected)))
        )
        remark = f"; {len(broken)} fail on SQLite" if broken else ""
        print(f"{application.name} {metadata.version(application.name)}, {run.name}: {', '.join(counts)}{remark}")
        sys.stdout.flush()
        if len(expected) < run.min_count:
            problems.append(f"only {len(expected)} pass on SQLite in {run.name}, and {run.min_count} should")
        listed = MANUAL.read_text(encoding="utf-8")
        problems += [f"{name}: {errors.get(name, 'missing')}" for name in sorted(missing) if f"`{name}`" not in listed]
        expected_count, missing_count = expected_count + len(expected), missing_count + len(missing)
    if missing_count > (1 - MIN_SHARE) * expected_count:
        problems.append(f"less than {MIN_SHARE:.1%} of what passes on SQLite passes on Octopii")
    return [f"{application.name}: {each}" for each in problems]


def main(names):
    """Download the sources, and then run this program again without a network."""
    if unknown := set(names) - {each.name for each in APPLICATIONS}:
        sys.exit(f"there is no application {min(unknown)}; choose from {', '.join(each.name for each in APPLICATIONS)}")
    chosen = [each for each in APPLICATIONS if not names or each.name in names]
    if "SUITE_IS_OFFLINE" not in os.environ:
        for application in chosen:
            if application.needs_source and not (SOURCES / application.name).exists():
                with tempfile.TemporaryDirectory(dir=sys.prefix) as directory:
                    SOURCES.mkdir(exist_ok=True)
                    download(application.name, Path(directory)).rename(SOURCES / application.name)
        if not shutil.which("unshare"):
            sys.exit("the applications run in a network namespace, so they need Linux with unshare and ip")
        os.execvpe("unshare", [*WITHOUT_NETWORK, *sys.orig_argv], os.environ | {"SUITE_IS_OFFLINE": "1"})
    assert len(Path("/proc/net/route").read_text().splitlines()) <= 1, "there is a route to a network"
    OUTPUT.mkdir(parents=True, exist_ok=True)
    if problems := [problem for each in chosen for problem in compare(each)]:
        sys.exit("\n".join([*problems, f"The output of the runs is in {OUTPUT}."]))


if __name__ == "__main__":
    main(sys.argv[1:])
