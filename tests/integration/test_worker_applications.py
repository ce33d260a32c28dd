"""`octopii worker` with what applications bring along: Django on PostgreSQL, and the SDK of Sentry."""

import json
import os
import shutil
import signal
import subprocess
import tempfile
from pathlib import Path

import pytest

from octopii import JobFailed, task
from tests.integration.software import require
from tests.manual.documents import blocks
from tests.node.cluster import free_addresses
from tests.support.processes import TIMEOUT_SECONDS, WorkerProcess, close_all
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

DJANGO = """
import django
from asgiref.sync import sync_to_async
from django.conf import settings
from django.db import connection
from octopii import task

settings.configure(
    DATABASES={{"default": dict(
        ENGINE="django.db.backends.postgresql", HOST="127.0.0.1", PORT={port}, USER="app", NAME="postgres",
        CONN_MAX_AGE={max_age},
    )}},
    INSTALLED_APPS=["django.contrib.contenttypes"],
    LOGGING={{
        "version": 1,
        "handlers": {{"file": {{"class": "logging.FileHandler", "filename": "django.log"}}}},
        "root": {{"handlers": ["file"]}},
    }},
)
django.setup()
from django.contrib.contenttypes.models import ContentType

@task
def count() -> int:
    return ContentType.objects.count()

@task
async def count_on_loop() -> int:
    return await ContentType.objects.acount()

@task
def refuse() -> None:
    raise OSError("the card reader is on fire")
"""

SENTRY = """
import asyncio, json, logging, sentry_sdk
from sentry_sdk.integrations.logging import LoggingIntegration
from sentry_sdk.transport import Transport
from octopii import Retry, task

class ToFile(Transport):
    def capture_envelope(self, envelope):
        if (event := envelope.get_event()) is not None:
            with open("events", "a") as file:
                print(json.dumps(event), file=file)

sentry_sdk.init(transport=ToFile(), integrations=[{integrations}])

{hook}

@task
def charge(user: str) -> None:
    sentry_sdk.set_user({{"id": user}})
    sentry_sdk.add_breadcrumb(message="charging " + user)
    if user == "patient":
        raise Retry(after=3600)
    if user != "solvent":
        raise OSError(user + " has no money")

@task
async def charge_on_loop(user: str) -> None:
    await asyncio.sleep(0)
    charge(user)
"""


@pytest.fixture
def start(octopii_cluster, tmp_path):
    """Return a function that starts a worker for the source of a module; it returns the process and a client."""
    cluster, workers = octopii_cluster(None, nodes=1), []

    def start(source, *options):
        (tmp_path / "shop.py").write_text(source)
        arguments = ["shop", "--cluster", cluster.addresses[1], *options]
        workers.append(WorkerProcess(arguments, tmp_path / "stderr", cwd=tmp_path))
        workers[-1].start()
        return workers[-1], cluster.client

    yield start
    close_all(workers)


def stub(name, function=lambda: None):
    """Return a task by which this process can enqueue one of the worker's, without importing its libraries."""
    return task(function, name=f"shop.{name}")


@pytest.fixture(scope="module")
def postgres():
    """Run PostgreSQL on loopback; return a connection to it, which has created Django's table."""
    psycopg = pytest.importorskip("psycopg")
    pytest.importorskip("django")
    programs = Path(require("initdb")).resolve().parent
    port = free_addresses(1)[0].rpartition(":")[2]
    user = {"user": "nobody"} if os.geteuid() == 0 else {}  # it refuses to run as root
    with tempfile.TemporaryDirectory() as data:
        if user:
            shutil.chown(data, "nobody")
        quietly = {"stdout": subprocess.DEVNULL, "cwd": data, **user}
        subprocess.run([programs / "initdb", "--no-sync", "-A", "trust", "-U", "app", data], check=True, **quietly)
        options = ["-D", data, "-h", "127.0.0.1", "-p", port, "-k", "", "-F"]
        with subprocess.Popen([programs / "postgres", *options], **quietly) as server:
            try:
                is_ready = [programs / "pg_isready", "-q", "-h", "127.0.0.1", "-p", port, "-U", "app", "-d", "postgres"]
                wait_until(lambda: subprocess.run(is_ready, check=False).returncode == 0)
                with psycopg.connect(f"host=127.0.0.1 port={port} user=app dbname=postgres", autocommit=True) as admin:
                    admin.execute("CREATE TABLE django_content_type (id int, app_label text, model text)")
                    yield admin
            finally:
                server.send_signal(signal.SIGQUIT)


@pytest.mark.parametrize(
    ("pool", "max_age"), [(("--concurrency", 1), 0), (("--processes", 1), None)], ids=["threads", "processes"]
)
def test_django_jobs_survive_a_dropped_connection_and_log_failures(postgres, start, tmp_path, pool, max_age):
    """As with requests, only a connection that `CONN_MAX_AGE` keeps can cost one job.

    Django's `LOGGING` disables all loggers that exist. The failure is in its file all the same, and on standard error.
    """
    worker, client = start(DJANGO.format(port=postgres.info.port, max_age=max_age), *pool)

    def run(name):
        try:
            return client.enqueue(stub(name)).result(TIMEOUT_SECONDS)
        except JobFailed as failure:
            return failure.error.partition(":")[0]

    assert [run("count"), run("count_on_loop")] == [0, 0]
    postgres.execute(
        "SELECT pg_terminate_backend(pid, 20000) FROM pg_stat_activity WHERE usename = 'app' "
        "AND backend_type = 'client backend' AND pid != pg_backend_pid()"
    )
    assert [run("count") for _ in range(3)] == [0 if max_age == 0 else "django.db.utils.OperationalError", 0, 0]
    assert [run("count_on_loop") for _ in range(3)] == [0, 0, 0]
    assert run("refuse") == "OSError"
    assert (tmp_path / "django.log").read_text().count("OSError: the card reader is on fire") == 1
    assert worker.log.count("OSError: the card reader is on fire") == 1


@pytest.mark.parametrize(
    "integrations", ["", "LoggingIntegration(event_level=logging.ERROR)"], ids=["default", "logging"]
)
@pytest.mark.parametrize("pool", [("--concurrency", 1), ("--processes", 1)], ids=["threads", "processes"])
def test_sentry_gets_the_exception_and_only_the_data_of_its_job(start, tmp_path, pool, integrations):
    """The hook of the manual is enough. `Retry` is no event, and a failure is one, whether or not log records are."""
    pytest.importorskip("sentry_sdk")
    hook = next(block for block in blocks("docs/workers.md", "py") if "isolation_scope" in block)
    _, client = start(SENTRY.format(hook=hook, integrations=integrations), *pool)
    for name, failing in (("charge", ("ann", "bob")), ("charge_on_loop", ("cy", "di"))):
        jobs = [client.enqueue(stub(name, lambda user: None), user) for user in ("solvent", "patient", *failing)]
    with pytest.raises(JobFailed):
        jobs[-1].result(TIMEOUT_SECONDS)
    events = [json.loads(line) for line in (tmp_path / "events").read_text().splitlines()]
    assert [event["user"] for event in events] == [{"id": user} for user in ("ann", "bob", "cy", "di")]
    for event in events:
        user, [exception] = event["user"]["id"], event["exception"]["values"]
        assert (exception["type"], exception["value"]) == ("OSError", f"{user} has no money")
        assert exception["stacktrace"]["frames"][-1]["function"] == "charge"
        crumbs = [crumb["message"] for crumb in event["breadcrumbs"]["values"]]
        assert [text for text in crumbs if not text.startswith("the worker ")] == [f"charging {user}"]
    assert (events[-1]["extra"]["job_id"], events[-1]["extra"]["task"]) == (jobs[-1].id, "shop.charge_on_loop")
