"""A Django project with the settings, the tasks and the commands of the manual.

On Python 3.11 that is Django 5.2 with Octopii's own tasks. `make test-django` runs these tests with Django 6.
"""

import contextlib
import os
import re
import shlex
import shutil
import signal
import socket
import subprocess
import sys
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import django
import pytest

from octopii import BlockingClient, sql
from octopii.django import DjangoSqlite
from tests.cli.dev_process import Dev, get, is_reachable
from tests.cli.processes import invoke
from tests.django.project.parts import Both
from tests.manual.documents import blocks
from tests.node.cluster import free_addresses
from tests.support.processes import OCTOPII
from tests.support.waiting import wait_long

pytestmark = [pytest.mark.integration, pytest.mark.timeout(900)]

HAS_TASKS = django.VERSION >= (6, 0)
SETTINGS, DJANGO_TASKS, OWN_TASKS = blocks("docs/django.md", "py")
LOCKED_MIGRATE, WORKER, DEV, RESTORE, BACKUP, REPLACE = "".join(blocks("docs/django.md", "sh")).splitlines()
MIGRATE = "python manage.py migrate"

CERTIFICATES = ["init", *(f"issue node-{each} --host 127.0.0.1" for each in (1, 2, 3)), "issue client-web --role write"]

TASK_SETTINGS = """
TASKS["default"]["QUEUES"] = ["default", "mail"]
TASKS["patient"] = {**TASKS["default"], "QUEUES": [], "OPTIONS": {"retries": 1, "backoff": 0}}
TASKS["immediate"] = {"BACKEND": "django.tasks.backends.immediate.ImmediateBackend"}
"""

PART_SETTINGS = """
DATABASES["second"] = {**DATABASES["default"], "OPTIONS": {"part": "second", "timeout": 60, "busy_timeout": 5}}
DATABASES["second"]["TEST"] = {"STATE_MACHINE": "parts:Both"}
DATABASES["third"] = {**DATABASES["second"], "OPTIONS": {"part": "main", "timeout": 60, "busy_timeout": 5}}
DATABASES["mirror"] = {**DATABASES["second"], "TEST": {"MIRROR": "default"}}
DATABASES["copy"] = {**DATABASES["second"]}
DATABASES["apart"] = {**DATABASES["second"], "TEST": {"NAME": "apart"}}
"""

DATA_MIGRATION = """
from django.db import migrations

class Migration(migrations.Migration):
    dependencies = [("shop", "0001_initial")]
    operations = [migrations.RunSQL("UPDATE shop_order SET item = item || ' migrated'")]
"""


class Project:
    """A copy of the project, at first on SQLite."""

    def __init__(self, directory):
        self.directory = shutil.copytree(Path(__file__).with_name("project"), directory / "project")
        (self.directory / "shop/tasks.py").write_text(DJANGO_TASKS if HAS_TASKS else OWN_TASKS)
        self.environment = {name: value for name, value in os.environ.items() if not name.startswith("OCTOPII_")}

    def use(self, addresses, more="", **options):
        """Add the settings of the manual."""
        with (self.directory / "settings.py").open("a") as file:
            file.write(re.sub(r'10\.0[^"]+', addresses, SETTINGS) + more)
            file.write(f"DATABASES['default']['OPTIONS'] = {options | {'timeout': 60}!r}\n")

    def _command(self, line):
        programs = {"python": sys.executable, "octopii": OCTOPII}
        return [programs.get(word, word) for word in shlex.split(line)]

    def run(self, line, *, code=0):
        """Run a command that begins with `python` or `octopii`, and return its output."""
        options = {"cwd": self.directory, "env": self.environment, "capture_output": True, "text": True}
        ran = subprocess.run(self._command(line), timeout=300, check=False, **options)
        assert ran.returncode == code, ran.stdout + ran.stderr
        return ran.stdout + ran.stderr

    @contextlib.contextmanager
    def running(self, line, **options):
        """Run such a command during the block. SIGTERM has to end it without an error."""
        process = subprocess.Popen(self._command(line), cwd=self.directory, env=self.environment, **options)
        try:
            yield
        finally:
            process.terminate()
            code = process.wait(60)
        assert code == 0


@pytest.fixture
def project(tmp_path):
    return Project(tmp_path)


def wait_for_receipts(client, count):
    """Wait until there are this many orders, each with its receipt and with one job."""
    wait_long(lambda: len(client.jobs.list(state="succeeded")) >= count, seconds=100, detail=client.jobs.status)
    assert [job.task for job in client.jobs.list()] == ["shop.tasks.send_receipt"] * count
    totals = sql.connect(client, autocommit=True).execute("SELECT count(*), sum(has_receipt) FROM shop_order")
    assert totals.fetchone() == (count, count)


def test_manage_py_test_starts_nodes_of_its_own(project, tmp_path):
    """The tests in the project pass in two processes, without the cluster or its TLS files, and leave no files."""
    (temporary := tmp_path / "temporary").mkdir()
    project.environment["TMPDIR"] = str(temporary)
    project.use(free_addresses(1)[0], TASK_SETTINGS, tls_ca_file="missing.pem")
    output = project.run(f"python manage.py test --parallel 2 --keepdb database_cases {'task_cases' * HAS_TASKS}")
    assert f"Ran {22 if HAS_TASKS else 15} tests" in output
    assert list(temporary.iterdir()) == []


def test_blocks_report_a_lost_transaction(project):
    """They raise or warn, and the connection works afterwards."""
    project.use(free_addresses(1)[0])
    assert "Ran 6 tests" in project.run("python manage.py test error_cases")


def test_manage_py_test_with_parts(project):
    """One database has no class for tests and is a part of an inner composite. Two share the setting `TEST`."""
    project.use(free_addresses(1)[0], PART_SETTINGS, part="shop:main")
    assert "Ran 9 tests" in project.run("python manage.py test --parallel 2 part_cases")


def test_keys_work_in_a_second_run_of_the_same_process(project):
    """The node that had the keys in the first run is gone by then."""
    project.use(free_addresses(1)[0])
    run = "call_command('test', 'isolation_cases.WithDatabase.test_on_an_event_loop')"
    project.run(f'python manage.py shell -c "from django.core.management import call_command; {run}; {run}"')


def test_a_thread_does_not_wait_for_itself(project, octopii_cluster):
    """It gets an error if it holds the turn for another part, and the remedy of that error works."""
    cluster = octopii_cluster(Both, nodes=1, election_timeout=1.0)
    project.use(cluster.addresses[1], PART_SETTINGS, part="main")
    project.run(f"{MIGRATE} shop")
    project.run(f"{MIGRATE} shop --database=second")
    project.run('python manage.py shell -c "import two_parts"')


def test_read_committed_passes_its_cases(project, octopii_cluster):
    """They run without `manage.py test`, which would give each part its own node, and so its own turn."""
    cluster = octopii_cluster(Both, nodes=1, election_timeout=1.0)
    more = PART_SETTINGS + "DATABASES['second']['OPTIONS']['isolation_level'] = 'READ COMMITTED'\n"
    project.use(cluster.addresses[1], more, part="main", isolation_level="read committed")
    project.run(MIGRATE)
    project.run(f"{MIGRATE} shop --database=second")
    run = "import unittest; unittest.main('read_committed_cases', argv=['cases'])"
    assert "Ran 26 tests" in project.run(f'python manage.py shell -c "{run}"')


def test_tests_do_not_reach_the_cluster(project, octopii_cluster):
    """If no test needs a database, Django starts no node, and the settings still have the real addresses."""
    cluster = octopii_cluster(DjangoSqlite, nodes=1, election_timeout=1.0)
    project.use(cluster.addresses[1])
    project.run("python manage.py test isolation_cases.WithoutDatabase")
    project.run("python manage.py test isolation_cases.WithDatabase")
    assert (cluster.client.kv.get("flag"), cluster.client.jobs.list()) == (None, [])


def test_a_worker_starts_while_the_cluster_is_down(project, octopii_cluster, tmp_path):
    """It waits for the cluster, even if each SQL connection begins with a statement."""
    cluster = octopii_cluster(DjangoSqlite, nodes=1, election_timeout=1.0)
    project.use(cluster.addresses[1])
    cluster.kill(1)
    with (project.directory / "settings.py").open("a") as file:
        file.write("DATABASES['default']['OPTIONS'] = {'timeout': 1, 'init_command': 'SELECT 1'}\n")
    log = tmp_path / "log"
    with log.open("w") as output, project.running(WORKER, stdout=output, stderr=output):
        wait_long(lambda: re.search("worker has the task|OperationalError", log.read_text()), detail=log.read_text)
        assert "OperationalError" not in log.read_text()
        cluster.restart(1)
        wait_long(lambda: "the worker runs" in log.read_text(), detail=log.read_text)


def test_an_init_command_on_nodes_without_sql(project, octopii_cluster):
    """Keys work, because they need no SQL. A query names the state machine for Django."""
    project.use(octopii_cluster(nodes=1, election_timeout=1.0).addresses[1], init_command="SELECT 1")
    shell = 'python manage.py shell -c "from django.db import connection; connection.{}"'
    project.run(shell.format("cluster.kv.put('a', 'b')"))
    error = project.run(shell.format("cursor()"), code=1).splitlines()
    assert any("InterfaceError" in line and "octopii.django:DjangoSqlite" in line for line in error)


def test_a_project_moves_in_from_sqlite(project, octopii_cluster):
    """It keeps its rows and its migrations. A worker with child processes runs the job of an earlier order."""
    project.run(MIGRATE)
    create = "from shop.models import Order; Order.objects.create(item='old')"
    project.run(f'python manage.py shell -c "{create}"')
    cluster = octopii_cluster(DjangoSqlite, nodes=1, election_timeout=1.0)
    project.use(cluster.addresses[1])
    project.run(RESTORE)
    assert "No migrations to apply" in project.run(MIGRATE)
    enqueue = "send_receipt.enqueue(1)" if HAS_TASKS else "enqueue(send_receipt, 1)"
    project.run(f'python manage.py shell -c "from shop.tasks import *; {enqueue}"')
    with project.running(f"{WORKER} --processes 1"):
        wait_for_receipts(cluster.client, 1)


def test_a_data_migration_runs_once_if_three_hosts_start_together(project, octopii_cluster):
    """Each host runs the command of the manual. Without its lock, each would plan the migration and apply it."""
    cluster = octopii_cluster(DjangoSqlite, nodes=1, election_timeout=1.0)
    project.use(cluster.addresses[1])
    project.environment["OCTOPII_CLUSTER"] = cluster.addresses[1]
    project.run(MIGRATE)
    database = sql.connect(cluster.client, autocommit=True)
    database.execute("INSERT INTO shop_order (item, has_receipt, at) VALUES ('order', 0, '2027-01-01')")
    (project.directory / "shop/migrations/0002_data.py").write_text(DATA_MIGRATION)
    # This transaction keeps the first host from finishing before the others have started.
    with ThreadPoolExecutor(3) as hosts, sql.connect(cluster.client, transactions="locking") as writer:
        writer.execute("DELETE FROM shop_order WHERE id = 0")
        outputs = hosts.map(project.run, [LOCKED_MIGRATE] * 3)
        wait_long(lambda: sum(len(lock.waiters) for lock in cluster.client.list_locks()) == 3)
    assert sum("Applying shop.0002_data" in output for output in outputs) == 1
    assert database.execute("SELECT item FROM shop_order").fetchall() == [("order migrated",)]


def test_more_ids_than_parameters_work_as_the_manual_says(project, octopii_cluster):
    """A list of 32,767 ids is refused, and each remedy gets all rows."""
    project.use(octopii_cluster(DjangoSqlite, nodes=1, election_timeout=1.0).addresses[1])
    project.run(f"{MIGRATE} auth")
    project.run('python manage.py shell -c "import many_ids"')


@pytest.mark.parametrize(("setting", "count"), [("HOST='127.0.0.1'", 1), ("PORT=1", 1), ("", 0)])
def test_host_and_port_cause_one_warning(project, setting, count):
    """Beside `NAME`, the backend ignores them, and a later connection does not repeat the warning."""
    project.use(free_addresses(1)[0], f"DATABASES['default'].update({setting})\n")
    code = "from django.db import connection; connection.connect(); connection.close(); connection.connect()"
    output = project.run(f'python manage.py shell -c "{code}"')
    assert output.count('RuntimeWarning: HOST and PORT of DATABASES["default"] are ignored') == count


@pytest.mark.parametrize(
    ("setting", "command"),
    [
        ("HOST='127.0.0.1'", MIGRATE),
        ("PORT=1", MIGRATE),
        ("HOST='127.0.0.1'", "python manage.py shell -c 'from django.db import connection; connection.cluster'"),
        ("HOST='127.0.0.1'", "python manage.py dbshell -- 'CREATE TABLE wrong (n)'"),
        ("HOST='127.0.0.1'", WORKER),
    ],
)
def test_host_or_port_without_name_does_not_reach_the_cluster_of_the_environment(project, setting, command):
    project.use("", f"DATABASES['default'].update({setting})\n")
    project.environment["OCTOPII_CLUSTER"] = free_addresses(1)[0]
    output = project.run(command, code=1)
    assert "has HOST or PORT, which the backend does not use, but no NAME" in output
    assert "are ignored" not in output


def test_host_is_logged_if_warnings_are_errors(project):
    """The connection opens all the same."""
    project.use(free_addresses(1)[0], "DATABASES['default'].update(HOST='127.0.0.1')\n")
    code = "from django.db import connection; connection.connect()"
    assert "HOST and PORT" in project.run(f'python -W error::RuntimeWarning manage.py shell -c "{code}"')


def test_a_restore_in_dbshell_removes_newer_rows(project, octopii_cluster):
    """The manual names these commands in place of packages that do not recognise the backend."""
    cluster = octopii_cluster(DjangoSqlite, nodes=1, election_timeout=1.0)
    project.use(cluster.addresses[1])
    project.run(f"{MIGRATE} shop")
    database = sql.connect(cluster.client, autocommit=True)
    for item, command in (("old", BACKUP), ("new", REPLACE)):
        create = f"from shop.models import Order; Order.objects.create(item='{item}')"
        project.run(f'python manage.py shell -c "{create}"')
        project.run(command)
    assert database.execute("SELECT item FROM shop_order").fetchall() == [("old",)]


def test_octopii_dev_runs_a_project(project, monkeypatch):
    """The web server and the worker find the node without `NAME`."""
    project.use("", "del DATABASES['default']['NAME']\n")
    monkeypatch.setenv("DJANGO_SETTINGS_MODULE", "settings")
    (web,) = free_addresses(1)
    with contextlib.closing(Dev(project.directory, *shlex.split(DEV)[2:], web)) as dev:
        dev.expect("the worker runs")
        project.environment["OCTOPII_CLUSTER"] = dev.bind
        project.run(f"{MIGRATE} shop")
        wait_long(lambda: is_reachable(f"http://{web}/admin/login/"))
        assert get(f"http://{web}/buy/1") == "1"
        with BlockingClient(dev.bind, timeout=60) as client:
            wait_for_receipts(client, 1)


@pytest.mark.parametrize("state_machine", [None, sql.SqliteStateMachine])
def test_nodes_with_another_state_machine(project, octopii_cluster, state_machine):
    """The error names the class that Django needs. With plain SQLite, only some queries would work."""
    project.use(octopii_cluster(state_machine, nodes=1, election_timeout=1.0).addresses[1])
    query = "from django.db import connection; connection.cursor().execute('SELECT RAND()')"
    error = project.run(f'python manage.py shell -c "{query}"', code=1).splitlines()[-1]
    assert "--state-machine octopii.django:DjangoSqlite" in error
    assert "octopii.sql:" not in error


def test_no_request_fails_and_no_job_is_lost_when_the_leader_is_killed(project, tmp_path, start_cluster):
    """Three nodes with TLS, gunicorn with a query before its fork, and a worker. Four customers keep buying."""
    certs = tmp_path / "certs"
    for words in CERTIFICATES:
        assert invoke("certs", *words.split(), "--dir", certs).returncode == 0
    tls = {"tls_ca_file": "ca.pem", "tls_certificate_file": "client-web.pem", "tls_key_file": "client-web.key"}
    tls = {name: str(certs / file) for name, file in tls.items()}
    files = (f"--tls-ca={certs}/ca.pem", f"--tls-cert={certs}/node-{{id}}.pem", f"--tls-key={certs}/node-{{id}}.key")
    servers = start_cluster(extra=("--state-machine=octopii.django:DjangoSqlite", *files), tls=tls)
    project.use(servers.cluster, "DATABASES['default']['CONN_MAX_AGE'] = 600\n", **tls)
    with contextlib.ExitStack() as stack:
        client = stack.enter_context(BlockingClient(servers.cluster, timeout=60, **tls))
        project.run(MIGRATE)
        listener = stack.enter_context(socket.create_server(("127.0.0.1", 0)))
        options = f"--preload --workers=3 --timeout=100 --no-control-socket --bind=fd://{listener.fileno()}"
        stack.enter_context(project.running(f"python -m gunicorn {options} wsgi", pass_fds=[listener.fileno()]))
        stack.enter_context(project.running(WORKER))

        def buy(number):
            if number == 30:
                servers.servers[client.node_status()["leader"]].end(signal.SIGKILL)
            with urllib.request.urlopen(
                f"http://127.0.0.1:{listener.getsockname()[1]}/buy/{number}", timeout=100
            ) as page:
                return page.read()

        buy(0)
        wait_for_receipts(client, 1)  # the worker runs
        with ThreadPoolExecutor(4) as pool:
            assert list(pool.map(buy, range(1, 60))) == [b"1"] * 59
        wait_for_receipts(client, 60)
