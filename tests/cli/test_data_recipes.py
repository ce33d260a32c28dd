"""The recipes of docs/data.md work on real processes, and the other copies last as long as the page says."""

import contextlib
import json
import re
import runpy
import sys
import threading
from concurrent.futures import ThreadPoolExecutor

import pytest

from octopii import BlockingClient, BlockingNode, Config, TooLarge, TypedStateMachine, command, sql, task
from octopii.jobs.messages import KEEP_FAILED_SECONDS
from octopii.jobs.states import KEEP_CANCELLED_SECONDS
from octopii.store.store import StoreLimits
from tests.cli.deployment import Deployment, blocks, certificates, without_systemd
from tests.cli.processes import invoke
from tests.manual.documents import ROOT
from tests.node.cluster import free_addresses
from tests.sql.member import Member
from tests.support.processes import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

__all__ = ["certificates"]  # a fixture

pytestmark = pytest.mark.integration

PAGE = (ROOT / "docs/data.md").read_text(encoding="utf-8")
ADDRESS = "ada@example.com"
MARKERS = {place: f"{place}.{ADDRESS}" for place in ("class", "sql", "key")}
DAY_SECONDS = 86_400
WITH_SQL = """
from octopii import sql
from octopii.machines import CompositeStateMachine
from shop import Shop

class Both(CompositeStateMachine):
    def __init__(self):
        super().__init__({"shop": Shop, "db": sql.SqliteStateMachine})
"""


@pytest.fixture
def shop(tmp_path, monkeypatch):
    """The class of the page, which this process and its children can import."""
    (tmp_path / "shop.py").write_text(*blocks("data", "", "python"))
    (tmp_path / "both.py").write_text(WITH_SQL)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.delitem(sys.modules, "shop", raising=False)
    yield __import__("shop").Shop
    del sys.modules["shop"]


@pytest.fixture
def deployment(tmp_path, certificates, shop, request):
    """Three nodes with the class of the page."""
    with contextlib.closing(Deployment(tmp_path, certificates, "operations")) as deployment:
        deployment.unit_options = {
            host: ["--state-machine", getattr(request, "param", "shop:Shop")] for host in (1, 2, 3)
        }
        deployment.start_all()
        yield deployment


@contextlib.contextmanager
def as_operator(deployment):
    """Set the operator's variables, which the nodes must not inherit."""
    with pytest.MonkeyPatch.context() as patch:
        for name, value in deployment.environment.items():
            patch.setenv(name, value)
        yield


@pytest.fixture
def client(deployment):
    """A client of the deployment."""
    with as_operator(deployment):
        client = BlockingClient(timeout=TIMEOUT_SECONDS)
    with client:
        yield client


def run_program(deployment, section):
    """Run the program in a section of the page."""
    path = deployment.directory / "program.py"
    path.write_text(*blocks("data", section, "py"))
    with as_operator(deployment):
        runpy.run_path(str(path), run_name="__main__")


def emails(deployment):
    """Return the state of the running cluster."""
    return json.loads(deployment.type("octopii state --state-machine shop:Shop"))["emails"]


@pytest.mark.parametrize("deployment", ["both:Both"], indirect=True)
def test_a_table_is_filled_from_a_file(deployment, tmp_path):
    """The database is a part of a composite, and the operator has a certificate."""
    (tmp_path / "customers.csv").write_text(f"ID,Email\nc42,{ADDRESS}\n")
    deployment.type('octopii sql "CREATE TABLE customers (id TEXT, email TEXT)"')
    deployment.type(*blocks("data", "Import existing data", "sh"))
    assert deployment.type('octopii sql "SELECT * FROM customers"').strip() == f"c42|{ADDRESS}"


def test_a_field_is_filled_in_parts(client, shop):
    """The error for a single command points to the page."""
    records = [(f"c{number}", f"{number:0200}@example.com") for number in range(5500)]
    with pytest.raises(TooLarge, match=r"docs/data\.md"):
        client.call(shop.add_missing, dict(records))
    client.call(shop.add_missing, dict(records[:1000]))


def test_a_wrong_value_is_traced_and_corrected(deployment, client, shop):
    """All nodes keep running."""
    history, state, correct = blocks("data", "Correct a wrong value", "sh")
    client.call(shop.add_missing, {"c42": ADDRESS})
    client.call(shop.correct, "c42", ADDRESS, "typo@example.com")
    client.call(shop.add_missing, {"c420": "bob@example.com"})
    deployment.run("snapshot", "create", "--every-node")  # so host 1 has these entries

    _, suspect = deployment.type(history).splitlines()
    assert "typo@" in suspect
    assert ADDRESS in deployment.follow_blocks([state], entry=int(suspect.split()[0]) - 1)
    deployment.type(correct)
    assert emails(deployment) == {"c42": ADDRESS, "c420": "bob@example.com"}


def places_in(path):
    """Return the places whose markers are in a file, or in any file of a directory."""
    found = set()
    for file in filter(lambda each: each.is_file(), [path, *path.rglob("*")]):
        with contextlib.suppress(FileNotFoundError):  # the node is running
            data = file.read_bytes()
            found.update(place for place, marker in MARKERS.items() if marker.encode() in data)
    return found


def places_in_a_backup(deployment):
    """Return the places whose markers are in a new backup."""
    path = deployment.directory / "searched"
    path.unlink(missing_ok=True)
    deployment.run("snapshot", "save", path)
    return places_in(path)


@contextlib.contextmanager
def steady_writes(client):
    """Write during the block, and check that no write fails or is lost."""
    done = threading.Event()

    def write():
        count = 0
        while not done.wait(0.05):
            client.kv.put(f"writes/{count}", "")
            count += 1
        return count

    with ThreadPoolExecutor() as pool:
        written = pool.submit(write)
        try:
            yield
        finally:
            done.set()
    assert len(client.kv.get_prefix("writes/")) == written.result() > 0


@pytest.mark.timeout(600)
@pytest.mark.parametrize("deployment", ["both:Both"], indirect=True)
def test_a_customer_is_erased_under_writes(deployment, client, shop, tmp_path):
    """The address is in a class, in a long row with an index, and in a key. In the end, no file has it."""
    delete, snapshots, replace = blocks("data", "Erase a customer", "sh")
    hosts = [tmp_path / f"host-{host}" for host in (1, 2, 3)]
    client.call(shop.add_missing, {"c42": MARKERS["class"], "c43": "bob@example.com"})
    client.kv.put("customers/c42", MARKERS["key"])
    with sql.connect(client) as db:
        db.execute("CREATE TABLE customers (id PRIMARY KEY, email UNIQUE, notes)")
        db.execute("INSERT INTO customers VALUES ('c42', ?, ?)", (MARKERS["sql"], MARKERS["sql"] * 1000))
    deployment.run("snapshot", "create", "--every-node")
    assert places_in_a_backup(deployment) == set(MARKERS)

    with steady_writes(client):
        deployment.type(delete)
        deployment.run("sql", "INSERT INTO customers VALUES ('c43', 'bob@example.com', zeroblob(4100))")
        assert places_in_a_backup(deployment) == {"key"}
        run_program(deployment, "Erase a customer")
        deployment.type(snapshots)
        assert list(map(places_in, hosts)) == [set(MARKERS)] * 3
        for host in (3, 2, 1):
            deployment.serve_http(host)
            recipe = replace.replace("host 3", f"host {host}").replace("10.0.0.3", f"10.0.0.{host}")
            deployment.type(without_systemd(recipe))
            assert host not in dict(deployment.voters())

    assert places_in_a_backup(deployment) == set()
    assert list(map(places_in, hosts)) == [set()] * 3
    assert b"bob@example.com" in deployment.run("sql", "SELECT email FROM customers")
    client.call(shop.correct, "c43", "bob@example.com", "robert@example.com")


class Echo(TypedStateMachine, transactional=False):
    """Has results, but no state."""

    @command
    def echo(self, text: str) -> str:
        """Return the text."""
        return text


def single_node(directory, **settings):
    """Return the address of a new node, and the node."""
    (address,) = free_addresses(1)
    return address, BlockingNode(Config(members=address, bind_addr=address, data_dir=directory, **settings), Echo())


def is_in_a_backup(address, path):
    """Compact the state, and return whether a new backup has the customer's address."""
    path.unlink(missing_ok=True)
    invoke("compact", "--cluster", address).check_returncode()
    invoke("snapshot", "save", "--cluster", address, path).check_returncode()
    return ADDRESS.encode() in path.read_bytes()


def test_an_embedded_node_points_to_the_import_too(tmp_path):
    """It checks the size of a command by itself."""
    _, node = single_node(tmp_path)
    with node, pytest.raises(TooLarge, match=r"docs/data\.md"):
        node.call(Echo.echo, "x" * (1 << 20))


@pytest.mark.parametrize("end", [BlockingClient.close, lambda client: client.call(Echo.echo, "")])
def test_a_kept_result_ends_with_its_client_or_the_next_command(tmp_path, end):
    """Until then, backups have it."""
    address, node = single_node(tmp_path / "data")
    with node, BlockingClient(address) as client:
        client.call(Echo.echo, ADDRESS)
        assert is_in_a_backup(address, tmp_path / "backup")
        end(client)
        wait_until(lambda: not is_in_a_backup(address, tmp_path / "backup"))


def test_kept_results_expire(tmp_path):
    """One is in the session of an idle client, and one belongs to an idempotency key."""
    address, node = single_node(tmp_path / "data", session_ttl=10, compact_interval=10, idempotency_ttl=10)
    with node, BlockingClient(address) as client:
        client.call(Echo.echo.options(idempotency_key="once"), ADDRESS)
        wait_until(lambda: not is_in_a_backup(address, tmp_path / "backup"), pause=1)


def test_the_idempotency_key_of_a_command_is_stored_as_a_hash(tmp_path):
    """A backup does not have its text."""
    address, node = single_node(tmp_path / "data")
    with node:
        node.call(Echo.echo.options(idempotency_key=ADDRESS), "")
        assert not is_in_a_backup(address, tmp_path / "backup")


@pytest.mark.parametrize(
    ("table", "row"),
    [
        ("VIRTUAL TABLE search USING fts4(name)", "words in"),
        ("TABLE search (name TEXT, city, UNIQUE (name, city))", "samples in"),
    ],
)
def test_the_statements_of_the_table_remove_copies_in_sql(table, row):
    """A DELETE alone does not."""
    member = Member(f"CREATE {table}", "INSERT INTO search (name) VALUES ('lovelace'), ('babbage')", "ANALYZE")
    member.execute("DELETE FROM search WHERE rowid = 1")
    assert b"lovelace" in b"".join(member.state_machine.snapshot()())
    member.execute(re.search(rf"\| {row} .*`(.+)` \|", PAGE)[1])
    assert b"lovelace" not in b"".join(member.state_machine.snapshot()())


@task
def send_mail() -> None:
    """Has the default options."""


def test_the_lifetimes_are_those_of_the_code():
    """The table gives the defaults."""
    config = Config()
    limits = StoreLimits()
    lifetimes = [
        f"`result_ttl` ({send_mail.result_ttl / DAY_SECONDS:g} day)",
        f"after failure, {KEEP_FAILED_SECONDS / DAY_SECONDS:g} days",
        f"or expired, {KEEP_CANCELLED_SECONDS / DAY_SECONDS:g} day",
        f"`session_ttl` ({config.session_ttl / 3600:g} hour)",
        f"`idempotency_ttl` ({config.idempotency_ttl / DAY_SECONDS:g} day)",
        f"`archive_retention` ({config.archive_retention / DAY_SECONDS:g} days)",
        f"{limits.history_changes:,} further changes, or {limits.history_bytes >> 20} MiB",
    ]
    assert [each for each in lifetimes if each not in PAGE] == []
