"""A command whose result the caller's own class refuses has been applied, whatever that class raises."""

from dataclasses import dataclass

import pytest

from octopii import ApplyFailed, BlockingWorker, CommandError, Replicated, ResultNotKept, command, query, task
from octopii.http import HttpServer
from octopii.typed.method import Method
from tests.http.requests import problem, request

ERRORS = [CommandError, TypeError, KeyError]


@dataclass(frozen=True)
class Receipt:
    amount: int

    def __post_init__(self):
        self.check()

    def check(self):
        pass


class Till(Replicated):
    total: int = 0

    @command
    def pay(self, amount: int) -> Receipt:
        self.total += amount
        return Receipt(amount)

    @command
    def pay_with_wrong_result(self, amount: int) -> Receipt:
        self.total += amount
        return object()

    @query
    def read(self) -> int:
        return self.total


@task(name="print_receipt")
def print_receipt() -> Receipt:
    return Receipt(70)


@pytest.fixture
def cluster(octopii_cluster):
    return octopii_cluster(Till, nodes=1)


def refuse_in_caller(monkeypatch, kind):
    """Give only the caller a stricter `Receipt`, as another version of the program may have."""
    decode = Method.decode

    def check(_receipt):
        raise kind("the amount is too high")

    def decode_strictly(method, result):
        with monkeypatch.context() as patched:
            patched.setattr(Receipt, "check", check)
            return decode(method, result)

    monkeypatch.setattr(Method, "decode", decode_strictly)


@pytest.mark.parametrize("kind", ERRORS)
def test_call_raises_result_not_kept(cluster, monkeypatch, kind):
    refuse_in_caller(monkeypatch, kind)
    with pytest.raises(ResultNotKept, match=r"pay was applied.*the amount is too high") as raised:
        cluster.client.call(Till.pay, 70)
    assert (raised.value.was_rejected, cluster.client.call(Till.read)) == (False, 70)


@pytest.mark.slow_variants
@pytest.mark.parametrize("kind", ERRORS)
def test_http_responds_with_410(cluster, monkeypatch, kind):
    refuse_in_caller(monkeypatch, kind)
    with HttpServer(cluster.leader) as server:
        headers = {"Content-Type": "application/json"}
        answer = request(server.url, "v1/call/pay", method="POST", body=b'{"amount": 70}', headers=headers)
    assert (answer.status, problem(answer)["error"]) == (410, "ResultNotKept")


def test_result_of_a_job_raises_result_not_kept(cluster, monkeypatch):
    def check(_receipt):
        raise CommandError("the amount is too high")

    job = cluster.client.enqueue(print_receipt)
    with BlockingWorker(cluster.client, print_receipt):
        assert job.result(60) == Receipt(70)
    monkeypatch.setattr(Receipt, "check", check)
    with pytest.raises(ResultNotKept, match=r"has succeeded.*the amount is too high"):
        job.result(60)


def test_result_that_the_node_cannot_encode_is_a_rejection_and_is_undone(cluster):
    with pytest.raises(ApplyFailed, match="TypeError"):
        cluster.client.call(Till.pay_with_wrong_result, 70)
    assert cluster.client.call(Till.read) == 0
