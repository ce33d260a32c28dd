"""`octopii state` prints the fields of a class without copying or opening its tables."""

import contextlib
import json
from unittest.mock import Mock, patch

import msgspec
import pytest

from octopii import BlockingClient, BlockingNode, CommandError, Replicated, command, sql
from octopii.cli import fields
from octopii.cli.backup import download_snapshot, new_file
from octopii.machines import CompositeStateMachine, KvStateMachine, ShardedStateMachine
from octopii.replica.apply import field_queries
from octopii.replica.apply.applier import Applier
from octopii.replica.apply.work import ObserveWork, QueryWork
from octopii.sql.database_file import DatabaseFile
from octopii.typed.call_marks import checked_head
from octopii.version import CLUSTER_VERSION, FIELDS_QUERY_VERSION
from octopii.wire.access import ClientRole, check_role
from octopii.wire.fields import FIELDS_QUERY, FieldsPage, encode_fields_query
from octopii.wire.requests import Consistency, StoreQuery, WitnessedQuery
from tests.cli.processes import invoke
from tests.cli.shop import config_for

FIRST_PAGE = encode_fields_query(0, 0)


class Sales(sql.ReplicatedWithTables):
    schema = ("CREATE TABLE sale (cents)",)
    total: int = 0

    @command
    def sell(self, cents: int) -> None:
        self.db.execute("INSERT INTO sale VALUES (?)", (cents,))
        (self.total,) = self.db.execute("SELECT sum(cents) FROM sale").fetchone()


class Counted(Replicated):
    count: int = 0


class Whole(CompositeStateMachine):
    def __init__(self):
        inner = lambda: CompositeStateMachine({"sales": Sales, "counted": Counted})  # noqa: E731
        super().__init__({"kv": KvStateMachine, "db": sql.SqliteStateMachine, "in": inner})


class Sharded(CompositeStateMachine):
    def __init__(self):
        super().__init__({"sales": Sales, "shards": lambda: ShardedStateMachine(shards=2, factory=Counted)})


SHOWN = {
    Sales: {"total": 7},
    Whole: {"in:sales": {"total": 7}, "in:counted": {"count": 0}},
    Sharded: {"sales": {"total": 7}, "shards": [{"count": 0}] * 2},
}


@contextlib.contextmanager
def running(directory, cls):
    with BlockingNode(config_for(directory), cls()) as node:
        node.call(Sales.sell, 3)
        node.call(Sales.sell, 4)
        yield node


@contextlib.contextmanager
def forbidden(method):
    """Fail if a database is saved or restored."""
    with patch.object(DatabaseFile, method, autospec=True, side_effect=getattr(DatabaseFile, method)) as spy:
        yield
    assert not [call for call in spy.call_args_list if call.args[1]]  # a new file restores no bytes


def shown(cls, *source):
    ran = invoke("state", *source, "--state-machine", f"{__name__}:{cls.__name__}")
    assert ran.returncode == 0, ran.stderr
    return json.loads(ran.stdout)


@pytest.mark.slow
@pytest.mark.parametrize("cls", [Sales, Whole])
def test_a_cluster_takes_no_snapshot(tmp_path, monkeypatch, cls):
    """The fields take several pages."""
    monkeypatch.setattr(field_queries, "PAGE_BYTES", 50)
    with running(tmp_path, cls) as node, forbidden("snapshot"):
        assert shown(cls, "--cluster", node.address) == SHOWN[cls]


@pytest.mark.slow
def test_no_shard_is_left_out(tmp_path):
    with running(tmp_path, Sharded) as node:
        assert shown(Sharded, "--cluster", node.address) == SHOWN[Sharded]


@pytest.mark.slow
def test_a_cluster_that_rejects_the_query_is_downloaded(tmp_path, monkeypatch):
    monkeypatch.setattr(field_queries, "FIELDS_QUERY_VERSION", CLUSTER_VERSION + 1)
    with running(tmp_path, Sales) as node, BlockingClient(node.address) as client:
        assert not fields.load_from_cluster(Sales(), client)
        assert shown(Sales, "--cluster", node.address) == SHOWN[Sales]


@pytest.mark.slow
def test_fields_that_need_a_migration_are_left_to_a_whole_restore(tmp_path):
    later = type(Sales)("Sales", (Sales,), {"snapshot_version": 2, "__module__": __name__})
    with running(tmp_path, Sales) as node, BlockingClient(node.address) as client:
        assert not fields.load_from_cluster(later(), client)


@pytest.fixture
def backup(tmp_path):
    with running(tmp_path / "data", Sales) as node, BlockingClient(node.address) as client:
        with new_file(tmp_path / "backup") as file:
            download_snapshot(client, file, with_header=True)
        node.call(Sales.sell, 5)
        yield tmp_path / "backup"


@pytest.mark.slow
def test_a_backup_is_shown_without_its_tables(backup):
    with forbidden("restore"):
        assert shown(Sales, backup) == SHOWN[Sales]


@pytest.mark.slow
def test_a_corrupt_backup_is_refused(backup):
    backup.write_bytes(backup.read_bytes().replace(b"\xa5total\x07", b"\xa5total\x08").replace(b"sale", b"sole"))
    assert b"corrupt" in invoke("state", backup, "--state-machine", f"{__name__}:Sales").stderr


@pytest.mark.slow
def test_other_code_tries_its_scripts_on_the_rows(backup, monkeypatch):
    """That is how the manual rehearses a deploy."""
    monkeypatch.setattr(Sales, "schema", (*Sales.schema, "CREATE UNIQUE INDEX one ON sale (cents > 0)"))
    assert b"UNIQUE" in invoke("state", backup, "--state-machine", f"{__name__}:Sales").stderr


@pytest.mark.slow
def test_commands_after_the_snapshot_of_a_directory_are_applied(backup):
    assert shown(Sales, backup.with_name("data")) == {"total": 12}


@pytest.mark.slow
@pytest.mark.parametrize("cls", [Sales, Whole])
def test_the_directory_of_a_stopped_node_is_shown_without_its_tables(tmp_path, cls):
    with running(tmp_path, cls):
        pass
    with forbidden("restore"):
        assert shown(cls, tmp_path) == SHOWN[cls]


@pytest.mark.parametrize("role", ClientRole)
@pytest.mark.parametrize("kind", [StoreQuery, WitnessedQuery])
def test_only_an_administrator_may_read_the_fields(role, kind):
    options = {"for_store": True} if kind is WitnessedQuery else {}
    request = kind(1, Consistency.STALE, [b"", FIRST_PAGE], **options)
    assert (check_role(request, role, "client-web", lambda _: False) is None) == (role is ClientRole.ADMIN)


@pytest.fixture
def queries(monkeypatch):
    monkeypatch.setattr(field_queries, "PAGE_BYTES", 10)
    state = Mock(state_machine=Counted())
    state.built_in.version = FIELDS_QUERY_VERSION
    return state.state_machine, field_queries.FieldQueries(state)


def first_page(queries):
    return msgspec.msgpack.decode(queries.query(FIRST_PAGE).run(has_deadline=True), type=FieldsPage)


def test_a_node_keeps_only_the_newest_copy(queries):
    counted, queries = queries
    older = first_page(queries)
    counted.count = 1
    newer = first_page(queries)
    with pytest.raises(CommandError, match="begin again"):
        queries.query(encode_fields_query(older.checksum, 1))
    assert queries.query(encode_fields_query(newer.checksum, 1))


def test_a_node_frees_a_copy_at_its_last_page(queries):
    page = first_page(queries[1])
    last = encode_fields_query(page.checksum, page.size - 1)
    queries[1].query(last)
    with pytest.raises(CommandError, match="begin again"):
        queries[1].query(last)


def test_a_malformed_query_is_rejected(queries):
    with pytest.raises(CommandError, match="position"):
        queries[1].query(FIELDS_QUERY)


def test_the_fields_cannot_be_observed():
    """Any role may observe a query."""
    runner = Applier(Counted(), timer=float).queries
    (result,) = runner.observe(ObserveWork([FIRST_PAGE], 1.0, True)).results
    assert "not a query of the store" in repr(result)


def test_a_description_of_types_does_not_hide_the_query_from_the_check_of_roles():
    """The node leaves out such a description before it runs a typed query."""
    described = checked_head(b"types") + FIRST_PAGE
    assert check_role(StoreQuery(1, Consistency.STALE, [described]), ClientRole.READ, "web", lambda _: False) is None
    runner = Applier(Sales(), timer=float).queries
    assert "not a query of the store" in repr(runner.query(QueryWork(1, [described], for_store=True)).results)
