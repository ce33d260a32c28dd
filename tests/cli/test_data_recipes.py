"""The recipes of docs/data.md work on real processes, and the other copies last as long as the page says."""

import contextlib
import json
import re
import runpy
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from unittest import mock

import pytest

from octopii import BlockingClient, BlockingNode, CallTimeout, Config, TooLarge, TypedStateMachine, command, sql, task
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


def test_an_interrupted_import_can_be_repeated(deployment, client, shop, tmp_path):
    """The data is too large for one command. A timeout ends the first run, and a record changes before the next."""
    wanted = {f"c{number}": f"{number:0200}@example.com" for number in range(5500)}
    with pytest.raises(TooLarge, match=r"docs/data\.md"):
        client.call(shop.add_missing, wanted)
    text = "id,email\n" + "".join(f"{customer},{email}\n" for customer, email in wanted.items())
    (tmp_path / "customers.csv").write_text(text)
    outcomes = [mock.DEFAULT, mock.DEFAULT, CallTimeout("late")]
    with (
        mock.patch.object(BlockingClient, "call", wraps=client.call, side_effect=outcomes),
        pytest.raises(CallTimeout),
    ):
        run_program(deployment, "Import existing data")
    assert len(emails(deployment)) == 2000

    client.call(shop.correct, "c42", wanted["c42"], ADDRESS)
    run_program(deployment, "Import existing data")
    assert emails(deployment) == wanted | {"c42": ADDRESS}


def test_the_import_of_an_id_with_two_addresses_keeps_the_row_that_the_user_chooses(deployment, tmp_path):
    """The rows belong to different batches. If the first had been sent, the corrected file would not replace it."""
    file, wrong_row = tmp_path / "customers.csv", "c0,typo@example.com\n"
    others = "".join(f"c{number},{number}@example.com\n" for number in range(1, 1001))
    file.write_text(f"id,email\n{wrong_row}{others}c0,{ADDRESS}\n")
    with pytest.raises(SystemExit, match=r"line 1003: .*'c0'.* keep only one"):
        run_program(deployment, "Import existing data")

    file.write_text(file.read_text().replace(wrong_row, ""))
    run_program(deployment, "Import existing data")
    assert emails(deployment)["c0"] == ADDRESS


@pytest.fixture
def read_customers(shop, tmp_path):
    """A function that returns what the page's import reads from a file with the given bytes."""
    (tmp_path / "program.py").write_text(*blocks("data", "Import existing data", "py"))

    def read(data, **options):
        (tmp_path / "customers.csv").write_bytes(data)
        return runpy.run_path("program.py")["read_customers"]("customers.csv", **options)

    return read


SPREADSHEETS = {
    "empty rows": "id,email\n,\nc1,zoë@example.com\n\n , \n",
    "semicolons": "\ufeffid;email;balance\r\nc1;zoë@example.com;1,50\r\n;;\r\n",
    "tabs": "id\temail\rc1\tzoë@example.com",
    "title": "sep=;\nCustomers, May;;\n;;\n;id;email\n;c1;zoë@example.com\n",
    "typed by hand": 'Email , ID\nzoë@example.com\xa0, "c1"\n',
    "quotes": '"id";"notes";"email"\n"c1";"one;\ntwo";"zoë@example.com"\n',
    "repeated row": "id,email\nc1,zoë@example.com\nc1,zoë@example.com\n",
    "repeated header": "ID,Email\nc1,zoë@example.com\nID,Email\n",
}


@pytest.mark.parametrize("form", SPREADSHEETS)
def test_the_import_reads_files_as_spreadsheets_save_them(read_customers, form):
    """Each file has the same customer, and no other."""
    assert read_customers(SPREADSHEETS[form].encode()) == {"c1": "zoë@example.com"}


@pytest.mark.parametrize("encoding", ["cp1252", "utf-16"])
def test_the_import_guesses_no_encoding(read_customers, encoding):
    """It reads the file once it is given the encoding that the page names."""
    data = "id,email\nc1,zoë@example.com\n".encode(encoding)
    with pytest.raises(UnicodeDecodeError):
        read_customers(data)
    assert read_customers(data, encoding=encoding) == {"c1": "zoë@example.com"}


@pytest.mark.parametrize("data", [b"", b"c1,a@b\n", b"id,email\n,a@b\n", b"id,email\nc1\n", b"id,email\nTotal,2\n"])
def test_the_import_stops_at_what_is_no_customer(read_customers, data):
    """A file lacks its header, or a row lacks an id or an address."""
    with pytest.raises(SystemExit, match=r"customers\.csv.* needs "):
        read_customers(data)


def test_the_import_stops_at_a_row_with_more_cells_than_the_header(read_customers):
    """A stray delimiter has cut the address in two. Empty cells at the end do no harm."""
    with pytest.raises(SystemExit, match=r"line 3: .* more cells than the header"):
        read_customers(b"id,email\nc1,zoe@example.com,,\nc2,ada@example,com\n")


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
