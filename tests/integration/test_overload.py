"""What the callers of a real node see in an overload. The simulator has the rates and times."""

import asyncio
import json
import sqlite3
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from octopii import (
    BlockingClient,
    CallTimeout,
    Client,
    NotApplied,
    OverloadTimeout,
    TypedStateMachine,
    command,
    query,
    sql,
)
from octopii.cli.exit_codes import exit_code_for
from octopii.http.admission import MAX_CALLS
from octopii.machines import CompositeStateMachine
from octopii.node.server import MAX_CLIENT_REQUESTS
from octopii.replica.calls import throttle
from tests.support.processes import running_cluster
from tests.support.waiting import wait_until

pytestmark = pytest.mark.integration

ROOT = Path(__file__).parents[2]
COST = 0.05


class Rows(TypedStateMachine, transactional=True):
    numbers: list[int]

    @command
    def add(self, number: int) -> None:
        time.sleep(COST)
        self.numbers.append(number)

    @command
    def count(self) -> int:
        return len(self.numbers)

    @query
    def read(self, seconds: float = 0.0) -> list[int]:
        time.sleep(seconds)
        return self.numbers


class Shop(CompositeStateMachine):
    def __init__(self):
        super().__init__({"rows": Rows, "db": sql.SqliteStateMachine})
        # Only the node's process runs this. It refuses early, so that a busy host makes no refusal late.
        throttle.MARGIN_SECONDS = throttle.OVERLOAD_MARGIN_SECONDS = 1.5
        throttle.MARGIN_SHARE = 0.5


@pytest.fixture
def node(tmp_path):
    extra = ("--state-machine", "tests.integration.test_overload:Shop")
    with running_cluster(tmp_path, 1, extra=extra, cwd=ROOT, has_http=True) as servers:
        yield servers


def send(node, path, body=None, method=None):
    """Return the status, the headers and the body of a response."""
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(node.urls[1] + path, data, {"content-type": "application/json"}, method=method)
    try:
        response = urllib.request.urlopen(request)
    except urllib.error.HTTPError as error:
        response = error
    with response:
        return response.status, response.headers, response.read()


def pending_commands(node):
    return json.loads(send(node, "/v1/status")[2])["pending"]["commands"]


@pytest.mark.parametrize("has_keys", [False, True])
def test_refused_commands_are_applied_once_when_repeated_with_a_longer_timeout(node, has_keys):
    """This follows the remedy in the error's message."""

    async def add(client, numbers, timeout):
        calls = [
            client.call(Rows.add.options(timeout=timeout, idempotency_key=str(each) if has_keys else None), each)
            for each in numbers
        ]
        return await asyncio.gather(*calls, return_exceptions=True)

    async def main():
        async with Client(node.cluster) as client:
            await client.call(Rows.count)
            outcomes = await add(client, range(100), 3)
            refused = [number for number, outcome in enumerate(outcomes) if isinstance(outcome, NotApplied)]
            assert refused
            assert set(await add(client, refused, 60)) == {None}
            # The node may take the last calls after it has refused earlier ones, which are then repeated behind them.
            accepted = [number for number in range(100) if number not in refused]
            assert await client.call(Rows.read) == accepted + refused

    asyncio.run(main())


def test_refused_queries_are_reported_in_the_metrics(node):
    """The node has the warning that the alert reads."""

    async def main():
        async with Client(node.cluster, timeout=3) as client:
            return await asyncio.gather(*(client.call(Rows.read, COST) for _ in range(200)), return_exceptions=True)

    assert type(asyncio.run(main())[-1]) is OverloadTimeout
    assert b'octopii_warning{warning="overloaded"} 1' in send(node, "/metrics")[2]


def test_busy_client_is_heard_behind_its_throttled_requests(node):
    """Its keep-alives take the same way as this request."""
    count = 8 * MAX_CLIENT_REQUESTS

    async def main():
        async with Client(node.cluster, timeout=600) as client:
            await client.call(Rows.count)
            calls = [client.call(Rows.add.options(idempotency_key=str(each)), each) for each in range(count)]
            tasks = [asyncio.ensure_future(call) for call in calls]
            await tasks[0]
            status = await client.node_status(timeout=30)
        await asyncio.gather(*tasks, return_exceptions=True)
        return status

    assert asyncio.run(main())["pending"]["commands"] > count / 2


def test_refused_sql_write_can_be_repeated(node):
    """Its error is retryable, and the row is stored once."""
    with BlockingClient(node.cluster, timeout=60) as client, ThreadPoolExecutor(120) as threads:
        sql.connect(client, isolation_level=None).execute("CREATE TABLE item (name)")
        connection = sql.connect(client, timeout=3, isolation_level=None)
        added = threads.map(lambda number: client.call(Rows.add, number), range(120))
        wait_until(lambda: pending_commands(node) > 80)
        with pytest.raises(sqlite3.OperationalError, match="nothing was committed") as raised:
            connection.execute("INSERT INTO item VALUES (1)")
        assert raised.value.retryable
        list(added)
        connection.execute("INSERT INTO item VALUES (1)")
        assert connection.execute("SELECT count(*) FROM item").fetchone() == (1,)


def test_refused_http_request_keeps_the_status_of_a_timeout(node):
    """But its body says that it was not applied."""
    with ThreadPoolExecutor(150) as threads:
        responses = list(threads.map(lambda n: send(node, "/v1/call/rows:add?timeout=3", {"number": n}), range(150)))
    status, headers, body = next(each for each in responses if b"OverloadTimeout" in each[2])
    assert (status, headers["retry-after"]) == (504, "1")
    assert json.loads(body).items() >= {"error": "CallTimeout", "outcome": "not_applied", "retryable": True}.items()


def test_http_callers_pass_an_import_over_http(node):
    """They wait neither for a turn nor in the import's queue."""
    with ThreadPoolExecutor(500) as threads:
        threads.map(lambda number: send(node, "/v1/call/rows:add?timeout=60", {"number": number}), range(500))
        wait_until(lambda: pending_commands(node) > 150)
        assert send(node, "/v1/kv/key", "value", "PUT")[0] == 200
        applied = int(send(node, "/v1/call/rows:count?timeout=60", {})[2])
        node.close()
    assert applied < 500 - MAX_CALLS


def test_refusal_has_the_exit_code_of_a_timeout():
    """Scripts see no new code."""
    assert exit_code_for(OverloadTimeout("")) == exit_code_for(CallTimeout())
