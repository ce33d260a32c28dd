"""Clients without addresses call the cluster of `octopii_cluster`, and none calls the one that pytest has inherited."""

import contextlib
import os
import subprocess
import sys

import pytest

from octopii import BlockingClient, ConfigError, sql
from octopii.base.advice import DEV_CLUSTER, REAL_CLUSTER, TEST_CLUSTER
from octopii.cli.common import Cluster
from octopii.testing.cluster import LocalCluster, ReservedAddresses
from tests.cli.processes import invoke, octopii
from tests.node.certificates import Certificates

pytestmark = pytest.mark.integration

VARIABLE = "OCTOPII_CLUSTER"


@pytest.fixture
def real_files(monkeypatch):
    """Name TLS files with which no client could be created."""
    for name in ("CA", "CERT", "KEY", "NODE_NAMES"):
        monkeypatch.setenv(f"OCTOPII_TLS_{name}", "missing")


@pytest.fixture
def unused():
    """Return two addresses on which nothing listens."""
    with contextlib.closing(ReservedAddresses(2)) as reserved:
        yield reserved.addresses


def write_with_a_client(**options):
    """Set the key "a" through a client without addresses."""
    with BlockingClient(**options) as client:
        client.kv.put("a", "1")


def write_with_a_command(run):
    """Set the key "a" with the `octopii` command. Without the variable, it would try its default address."""
    assert os.environ[VARIABLE]
    assert run("kv", "put", "a", "1").returncode == 0


WRITERS = {
    "client": write_with_a_client,
    "client with files": lambda: write_with_a_client(tls_ca_file="missing"),
    "command": lambda: write_with_a_command(invoke),
    "process": lambda: write_with_a_command(octopii),
}


@pytest.mark.parametrize("write", WRITERS.values(), ids=WRITERS)
def test_a_caller_without_addresses_reaches_the_first_cluster(octopii_cluster, real_files, write):
    """It ignores the TLS files of the real cluster."""
    first = octopii_cluster(nodes=1)
    octopii_cluster(nodes=1)
    write()
    assert first.client.kv.get("a").value == b"1"


def test_sql_without_addresses_reaches_the_cluster(octopii_cluster, real_files):
    """That holds for a connection and for a URL of SQLAlchemy."""
    from sqlalchemy import NullPool, create_engine

    octopii_cluster(sql.SqliteStateMachine, nodes=1)
    with contextlib.closing(sql.connect(autocommit=True)) as db:
        db.execute("CREATE TABLE seven AS SELECT 7")
    with create_engine("sqlite+octopii://", poolclass=NullPool).connect() as connection:
        assert connection.exec_driver_sql("SELECT * FROM seven").scalar() == 7


def test_django_does_not_reuse_its_client_of_the_real_cluster(octopii_cluster, unused):
    """The backend keeps one client for all databases without `NAME`."""
    from octopii.django.db.cluster import close_client, find_client

    settings = {"NAME": "", "OPTIONS": {}, "TEST": {}}
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv(VARIABLE, unused[0])
        real = find_client(settings)
    cluster = octopii_cluster(nodes=1)
    with real, find_client(settings) as client:
        assert cluster.addresses[1] in repr(client)
    close_client(settings)


def test_a_failed_start_does_not_count(octopii_cluster):
    """It leaves the variable alone, and the next cluster is the first one."""
    with pytest.raises(ConfigError):
        octopii_cluster(nodes=1, election_timeout=-1)
    assert VARIABLE not in os.environ
    assert octopii_cluster(nodes=1).addresses[1] in repr(BlockingClient())


def test_a_task_follows_the_options_of_its_worker(octopii_cluster, unused):
    """The fixture's value gives way to them, as a missing variable does."""
    octopii_cluster(nodes=1)
    with Cluster(unused[0]).as_fallback():
        assert unused[0] in repr(BlockingClient())


@pytest.fixture
def tls_settings(tmp_path, monkeypatch):
    """Return the settings of a node with TLS, and name the files of its client in the environment."""
    certificates = Certificates(tmp_path / "certs")
    for name, file in zip(("CA", "CERT", "KEY"), certificates.client().values(), strict=True):
        monkeypatch.setenv(f"OCTOPII_TLS_{name}", str(file))
    return certificates.node(1)


def test_a_cluster_with_tls_is_called_with_the_files(octopii_cluster, tls_settings):
    """The client could not reach it without them."""
    cluster = octopii_cluster(nodes=1, **tls_settings)
    write_with_a_client()
    assert cluster.leader.kv.get("a").value == b"1"


def test_a_client_with_addresses_keeps_its_tls_files(octopii_cluster):
    """A test of a wrong file expects the error."""
    address = octopii_cluster(nodes=1).addresses[1]
    with pytest.raises(ConfigError):
        BlockingClient(address, tls_ca_file="missing.pem")


def test_a_later_value_keeps_the_tls_files(octopii_cluster, tls_settings, monkeypatch):
    """A test may start a cluster without TLS, and then name one with TLS."""
    octopii_cluster(nodes=1)
    other = octopii_cluster(nodes=1, **tls_settings)
    monkeypatch.setenv(VARIABLE, other.addresses[1])
    write_with_a_client()
    assert other.leader.kv.get("a").value == b"1"


# --- whole runs of pytest -------------------------------------------------------------------------------------------

HEAD = """
import os
from unittest import mock
import pytest
from octopii import BlockingClient

VARIABLE, REAL, OWN = "OCTOPII_CLUSTER", {!r}, {!r}

def calls(address):
    return address in repr(BlockingClient())

@pytest.fixture
def cluster(octopii_cluster):
    return octopii_cluster(nodes=1)
"""

OPTIONS = ("-q", "-Werror", "--assert=plain", "--import-mode=importlib", "-pno:cacheprovider")
PLUGIN = "-poctopii.pytest_plugin"
REDIRECTED = "def test_it(cluster): assert calls(cluster.addresses[1])"
KEPT = "def test_it(cluster): assert calls(OWN)"


@pytest.fixture
def run(tmp_path, monkeypatch, unused, capsys):
    """Return a function that runs a project's tests, which have to end with `exit_code`. It returns the output.

    Pytest inherits the first unused address, which the tests know as `REAL`. The second one is `OWN`.
    """
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("PYTEST_DISABLE_PLUGIN_AUTOLOAD", "1")
    monkeypatch.setenv(VARIABLE, unused[0])

    def run(tests, *options, conftest="", plugin=PLUGIN, prefix=None, exit_code=0):
        (tmp_path / f"test_{tmp_path.name}.py").write_text(HEAD.format(*unused) + tests)
        (tmp_path / "conftest.py").write_text(HEAD.format(*unused) + conftest)
        arguments = [*OPTIONS, plugin, *options]
        if prefix is None:
            code = pytest.main(arguments)
            output = capsys.readouterr().out
            del sys.modules["conftest"], sys.modules[f"test_{tmp_path.name}"]
        else:
            command = [*prefix, sys.executable, "-m", "pytest", *arguments]
            ran = subprocess.run(command, stdout=subprocess.PIPE, stderr=subprocess.STDOUT, text=True, check=False)
            code = ran.returncode
            output = ran.stdout
        assert code == exit_code, output
        return output

    return run


@pytest.fixture
def real(run, tmp_path, monkeypatch):
    """A cluster that the shell names."""
    with LocalCluster(sql.SqliteStateMachine, nodes=1, directory=tmp_path / "real") as cluster:
        monkeypatch.setenv(VARIABLE, cluster.addresses[1])
        yield cluster


def test_the_real_cluster_keeps_its_data(run, real):
    """A test writes through a client without addresses."""
    run("def test_it(cluster):\n with BlockingClient() as client: client.kv.put('a', '1')")
    assert real.client.kv.get("a") is None


AT_IMPORT = """
import asyncio, subprocess, sys
from octopii import BlockingWorker, Client, sql, task

ADDRESSES = os.environ[VARIABLE]
client = BlockingClient()

def put(client):
    with client:
        client.kv.put("a", "1")

async def put_async():
    async with Client(ADDRESSES) as client:
        await client.kv.put("a", "1")

@task
def work(): ...

def run(*words):
    command = [sys.executable, "-m", "octopii", *words, "--cluster", ADDRESSES]
    ran = subprocess.run(command, capture_output=True, text=True, timeout=60)
    assert ran.returncode == 0, ran.stderr
"""

WAYS_TO_THE_REAL_CLUSTER = {
    "client of a module": "def test_it(cluster): put(client)",
    "copied addresses": "def test_it(cluster): put(BlockingClient(ADDRESSES))",
    "asyncio": "def test_it(cluster): asyncio.run(put_async())",
    "before the start": "def test_it(octopii_cluster): put(BlockingClient())",
    "another test": "def test_first(): put(BlockingClient())\ndef test_second(cluster): ...",
    "late fixture": "def test_it(request): request.getfixturevalue('cluster'); put(client)",
    "cleared environment": "@mock.patch.dict(os.environ, clear=True)\ndef test_it(cluster): put(client)",
    "session fixture": (
        "@pytest.fixture(scope='session')\ndef seed(): put(BlockingClient())\ndef test_it(seed, cluster): ..."
    ),
    "sql": "def test_it(cluster): sql.connect(client, autocommit=True).execute('CREATE TABLE a (b)')",
    "sqlalchemy": (
        "def test_it(cluster):\n from sqlalchemy import create_engine\n"
        " create_engine(f'sqlite+octopii://{ADDRESSES}').connect().exec_driver_sql('CREATE TABLE a (b)')"
    ),
    "django": (
        "def test_it(cluster):\n from octopii.django.db.cluster import find_client\n"
        " put(find_client({'NAME': ADDRESSES, 'OPTIONS': {}, 'TEST': {}}))"
    ),
    "worker": "def test_it(cluster):\n with BlockingWorker(client, work): ...",
    "command": "def test_it(cluster): run('kv', 'put', 'a', '1')",
    "process of a worker": "def test_it(cluster): run('worker', 'conftest')",
}


@pytest.mark.parametrize("test", WAYS_TO_THE_REAL_CLUSTER.values(), ids=WAYS_TO_THE_REAL_CLUSTER)
def test_no_client_reaches_the_real_cluster(run, real, test):
    output = run(AT_IMPORT + test, "--tb=short", conftest=AT_IMPORT, exit_code=1)
    assert f"must not call {real.addresses[1]}" in output
    assert real.client.kv.get("a") is None
    with contextlib.closing(sql.connect(real.client)) as db:
        assert not db.execute("SELECT name FROM sqlite_schema").fetchall()


@pytest.mark.parametrize("options", [[], ["-pxdist", "-n2"]], ids=["alone", "xdist"])
@pytest.mark.parametrize("at_import", ["", "client.kv.get('a')\n"], ids=["created", "connected"])
def test_a_client_of_a_module_does_not_write_to_the_real_cluster(run, real, at_import, options):
    tests = AT_IMPORT + at_import + WAYS_TO_THE_REAL_CLUSTER["client of a module"]
    assert "only while a cluster of the fixture runs" in run(tests, *options, prefix=[], exit_code=1)
    assert real.client.kv.get("a") is None


@pytest.mark.parametrize("at_import", ["", "with BlockingClient() as probe: probe.kv.get('a')\n"])
def test_a_client_that_no_test_can_use_stops_nothing(run, real, at_import):
    """It has never connected, or has been closed."""
    assert "1 passed" in run(AT_IMPORT + at_import + REDIRECTED)


def test_a_separate_run_may_call_the_real_cluster(run, real):
    run(AT_IMPORT + WAYS_TO_THE_REAL_CLUSTER["another test"], "-k", "first")
    assert real.client.kv.get("a").value == b"1"


SESSION_FIXTURE = """
@pytest.fixture(scope="session", autouse=True)
def own():
    with mock.patch.dict(os.environ, OCTOPII_CLUSTER=OWN):
        yield
"""

OWN_VALUES = {
    "import": {"conftest": "os.environ[VARIABLE] = OWN"},
    "session": {"conftest": SESSION_FIXTURE},
    "function": {"conftest": SESSION_FIXTURE.replace("session", "function")},
    "pytest_plugins": {
        "conftest": "os.environ[VARIABLE] = OWN\npytest_plugins = 'octopii.pytest_plugin'",
        "plugin": "-q",
    },
}


@pytest.mark.parametrize("project", OWN_VALUES.values(), ids=OWN_VALUES)
def test_a_value_of_the_project_wins(run, unused, monkeypatch, project):
    """Pytest names that cluster once, because it may be a real one."""
    monkeypatch.setenv(VARIABLE, "")
    assert run(KEPT, **project).count(f"another cluster, {unused[1]}") == 1


ORDERS = """
@pytest.fixture(autouse=True)
def unchanged():
    before = os.environ.get(VARIABLE), sorted(os.environ)
    yield
    assert (os.environ.get(VARIABLE), sorted(os.environ)) == before

@pytest.fixture
def change(request):
    with pytest.MonkeyPatch.context() as patch:
        def change():
            if KIND == "set":
                patch.setenv(VARIABLE, OWN)
            elif KIND == "delete":
                patch.delenv(VARIABLE, raising=False)
            else:
                (copy := mock.patch.dict(os.environ)).start()
                request.addfinalizer(copy.stop)
        yield change

@pytest.mark.parametrize("fixtures", [1, -1])
@pytest.mark.parametrize("steps", [1, -1])
def test_it(request, fixtures, steps):
    values = {name: request.getfixturevalue(name) for name in ["change", "octopii_cluster"][::fixtures]}
    for step in [values["change"], lambda: values["octopii_cluster"](nodes=1)][::steps]:
        step()
    assert (os.environ.get(VARIABLE) == OWN) == (KIND == "set")
"""


@pytest.mark.parametrize("kind", ["set", "delete", "copy"])
@pytest.mark.parametrize("is_inherited", [True, False])
def test_the_environment_is_restored_in_any_order(run, monkeypatch, is_inherited, kind):
    """Another fixture changes the variable before or after the start, and undoes that before or after the end."""
    if not is_inherited:
        monkeypatch.delenv(VARIABLE)
    assert "4 passed" in run(f"KIND = {kind!r}" + ORDERS)


LATE_MODULE_FIXTURE = """
@pytest.fixture(scope="module")
def late():
    with mock.patch.dict(os.environ):
        yield

def test_it(cluster, request):
    request.getfixturevalue("late")
"""


def test_the_environment_is_restored_after_a_fixture_that_outlives_the_test(run, unused):
    """That fixture has saved the variables of the test's cluster, and puts them back."""
    run(LATE_MODULE_FIXTURE)
    assert os.environ[VARIABLE] == unused[0]
    assert not {TEST_CLUSTER, REAL_CLUSTER} & os.environ.keys()


SAME_PORTS = """
@pytest.mark.parametrize("number", range(2))
def test_it(monkeypatch, octopii_cluster, request, number):
    reserved = mock.Mock(addresses=[OWN])
    monkeypatch.setattr("octopii.testing.cluster.ReservedAddresses", lambda count: reserved)
    octopii_cluster(nodes=1)
    request.getfixturevalue("checks_at_its_end")
    request.getfixturevalue("capsys")  # it ends first, and the plugin then looks for clusters that have ended

@pytest.fixture
def checks_at_its_end():
    yield
    assert calls(OWN)
"""


def test_a_cluster_on_the_ports_of_an_earlier_one_counts_until_its_end(run):
    """A fixture that cleans up must not reach the real cluster."""
    run(SAME_PORTS)


def test_the_warning_comes_once_before_the_first_test(run, unused):
    """The test uses the fixture only through another one."""
    output = run(KEPT, **OWN_VALUES["import"])
    assert output.lstrip().startswith(f"warning: {VARIABLE} names another cluster, {unused[1]}.")
    assert output.count("warning:") == 1


@pytest.mark.parametrize("options", [["-k", "without"], ["--collect-only"]])
def test_the_warning_needs_a_test_that_starts_a_cluster(run, options):
    """A test that does not run starts none."""
    assert "warning:" not in run(KEPT + "\ndef test_without(): ...", *options, **OWN_VALUES["import"])


def test_an_inherited_value_needs_no_warning(run):
    """No test can reach that cluster."""
    assert "warning:" not in run(REDIRECTED)


@pytest.mark.parametrize(
    ("tests", "conftest", "warnings"),
    [(REDIRECTED, "", 0), (KEPT, "os.environ[VARIABLE] = OWN", 1)],
    ids=["real", "own"],
)
def test_workers_of_xdist_know_what_pytest_inherited(run, tests, conftest, warnings):
    """They also inherit the value of a conftest.py. One of them warns of that, before the first test."""
    output = run(tests, "-pxdist", "-n2", conftest=conftest, prefix=[])
    assert output.count("warning:") == output.partition("[100%]")[0].count("warning:") == warnings


def test_the_node_of_octopii_dev_stays_the_cluster(run, unused):
    """The tests share that node on purpose, so no line precedes them."""
    dev = [sys.executable, "-m", "octopii", "dev", "--bind", unused[1], "--http", "127.0.0.1:0", "--"]
    assert "names another cluster" not in run(KEPT, prefix=dev)


def test_a_value_that_was_exported_below_octopii_dev_is_replaced(run, monkeypatch, unused):
    """The application of `octopii dev` may be a shell."""
    monkeypatch.setenv(DEV_CLUSTER, unused[1])
    run(REDIRECTED)
