"""Collections and pydantic models over HTTP, on the command line and in generated commands."""

import json
import re
from collections import Counter, OrderedDict, defaultdict, deque
from dataclasses import dataclass, field
from datetime import time
from decimal import Decimal
from typing import Annotated, Literal
from uuid import UUID, uuid4
from zoneinfo import ZoneInfo

import msgspec
import pydantic
import pytest
from hypothesis import given, settings
from pydantic import AfterValidator, BaseModel, Field, HttpUrl, SecretStr

from octopii import ConfigError, Replicated, TypedStateMachine, command, query
from octopii.cli.typed_calls import parse_arguments, printable_result
from octopii.http import HttpServer
from octopii.http.calls import JsonMethod
from octopii.http.openapi import openapi_document
from octopii.testing import command_sequences
from octopii.testing.strategies import generate_queries
from octopii.typed import typed_methods
from tests.http.requests import problem, request
from tests.http.typed_calls import post

Greeted = Annotated[str, AfterValidator(lambda name: f"dear {name}")]


class User(BaseModel):
    kind: Literal["user"] = "user"
    name: Greeted = Field(alias="userName")
    password: SecretStr = Field(min_length=3)
    id: UUID = Field(default_factory=uuid4)


class Robot(BaseModel):
    kind: Literal["robot"]
    home: HttpUrl


@pydantic.dataclasses.dataclass
class Note:
    to: Greeted


@dataclass
class Usage:
    counts: Counter[int]
    groups: defaultdict[str, deque[int]]
    recent: deque[int] = field(default_factory=lambda: deque(maxlen=1))


class Site(TypedStateMachine, transactional=False):
    @command
    def join(self, member: User | Robot, sponsor: User | None = None) -> list[User | Robot]:
        return [member, sponsor] if sponsor else [member]

    @command
    def use(self, usage: Usage) -> Usage:
        usage.counts[7] += 1
        usage.groups["new"].appendleft(1)
        usage.recent.extend([1, 2])
        return usage

    @query
    def kind(self, member: User | Robot) -> str:
        return member.kind

    @query
    def ordered(self, items: OrderedDict[str, Note]) -> OrderedDict[str, Note]:
        return items


@pytest.mark.slow
def test_models_and_collections_pass_through_http(octopii_cluster):
    """Validators run once, and an error names the field without its value."""
    user, robot = {"userName": "ada", "password": "abc"}, {"kind": "robot", "home": "https://example.com/"}
    with HttpServer(octopii_cluster(Site, nodes=1).nodes[1]) as server:
        first, second = post(server.url, "/v1/call/join", {"member": robot, "sponsor": user}).json
        assert (first, second["userName"], second["password"]) == (robot, "dear ada", "**********")
        assert post(server.url, "/v1/call/join", {"member": robot, "sponsor": None}).json == [robot]
        refused = problem(post(server.url, "/v1/call/join", {"member": user | {"password": "zq"}}))
        assert (refused["status"], "password" in refused["detail"], "zq" in refused["detail"]) == (422, True, False)
        used = post(server.url, "/v1/call/use", {"usage": {"counts": {"7": 1}, "groups": {}}}).json
        assert used == {"counts": {"7": 2}, "groups": {"new": [1]}, "recent": [2]}
        notes = post(server.url, "/v1/query/ordered", {"items": {"b": {"to": "x"}, "a": {"to": "y"}}}).json
        assert list(notes.items()) == [("b", {"to": "dear x"}), ("a", {"to": "dear y"})]


@dataclass
class Payment:
    amount: Decimal = Decimal(0)


class Till(TypedStateMachine, transactional=False):
    @command
    def pay(self, payment: Payment) -> Decimal:
        return payment.amount


class Wallet(Replicated):
    @command
    def pay(self, payment: Payment) -> str:
        return f"{payment.amount:.2f}"


def test_decimal_with_an_absurd_exponent_is_refused_over_http(octopii_cluster):
    """That holds for a number and for a string, and the node continues."""
    with HttpServer(octopii_cluster(Wallet, nodes=1).nodes[1]) as server:
        for amount in (msgspec.Raw(b"1e99999999999999999"), "1e99999999999999999"):
            refused = problem(post(server.url, "/v1/call/pay", {"payment": {"amount": amount}}, Idempotency_Key="a"))
            assert refused["status"] == 422
            assert "the exponent of a Decimal" in refused["detail"]
        assert post(server.url, "/v1/call/pay", {"payment": {"amount": 1}}).json == "1.00"


def test_decimal_with_an_absurd_exponent_is_refused_on_the_command_line():
    """No call is sent."""
    with pytest.raises(ConfigError, match="payment: the exponent of a Decimal"):
        parse_arguments(Wallet.pay, ['payment={"amount": 1e99999999999999999}'])


class Opening(BaseModel):
    """JSON has only offsets, so a zone can come only from a validator."""

    hour: Annotated[time, AfterValidator(lambda hour: hour.replace(tzinfo=hour.tzinfo or ZoneInfo("Europe/Berlin")))]


class Door(Replicated):
    @command
    def open(self, opening: Opening) -> time:
        return opening.hour


def test_time_of_day_keeps_its_offset_or_is_refused_over_http(octopii_cluster):
    with HttpServer(octopii_cluster(Door, nodes=1).nodes[1]) as server:
        assert post(server.url, "/v1/call/open", {"opening": {"hour": "09:00:00+02:00"}}).json == "09:00:00+02:00"
        refused = problem(post(server.url, "/v1/call/open", {"opening": {"hour": "09:00:00"}}))
        assert (refused["status"], "without its zone" in refused["detail"]) == (422, True)


def test_time_of_day_that_would_lose_its_zone_is_refused_on_the_command_line():
    with pytest.raises(ConfigError, match="opening: a time of day would arrive without its zone"):
        parse_arguments(Door.open, ['opening={"hour": "09:00:00"}'])


def test_a_body_arrives_whole_or_is_refused(octopii_cluster):
    """An idempotency key sees all digits too, and a byte order mark does no harm."""
    with HttpServer(octopii_cluster(Till, nodes=1).nodes[1]) as server:

        def pay(key, fields):
            headers = {"Content-Type": "application/json", "Idempotency-Key": key}
            body = f'\ufeff{{"payment": {{{fields}}}}}'.encode()
            return request(server.url, "/v1/call/pay", method="POST", body=body, headers=headers)

        assert pay("a", '"amount": 1.000000000000000001').json == "1.000000000000000001"
        assert problem(pay("a", '"amount": 1.000000000000000002'))["status"] == 422
        assert "`Amount` (did you mean `amount`?) - at `$.payment`" in problem(pay("b", '"Amount": 1'))["detail"]


def test_openapi_describes_models_and_collections():
    """Every reference leads to a schema."""
    document = openapi_document({name: JsonMethod(one) for name, one in typed_methods(Site()).items()}, server="/")
    schemas = document["components"]["schemas"]
    assert set(re.findall(r'"#/components/schemas/([^"]+)"', json.dumps(document))) == schemas.keys()
    assert schemas["models.User"]["required"] == ["userName", "password"]
    assert schemas["models.User"]["additionalProperties"] is False
    assert schemas["join_arguments"]["required"] == ["member"]
    assert {one["properties"]["recent"]["type"] for one in schemas.values() if one.get("title") == "Usage"} == {"array"}


def test_the_command_line_reads_and_prints_the_same_json():
    """A result with keys that JSON lacks is printed as Python."""
    member = parse_arguments(Site.join, ['member={"userName": "ada", "password": "abc"}'])["member"]
    assert printable_result(Site.join, [member])[0]["userName"] == "dear ada"
    with pytest.raises(ConfigError, match="userName: Field required"):
        parse_arguments(Site.join, ["member={}"])

    @query
    def places(self) -> dict[tuple[int, int], str]: ...

    assert printable_result(places, {(1, 2): "a"}) == "{(1, 2): 'a'}"


def test_generated_models_have_passed_their_validators():
    """Queries get the same models."""
    members = []

    @settings(max_examples=15)
    @given(command_sequences(Site, max_commands=4))
    def run(commands):
        for one in commands:
            result = Site().apply(one)
            if one.startswith(b"\x92\xa4join"):
                members.extend(Site.join.decode(result))
                assert generate_queries(Site(), [one]) == [Site.kind.encode(Site.join.decode(result)[0])]

    run()
    assert set(map(type, members)) == {User, Robot}
    assert all(one.name.startswith("dear ") for one in members if isinstance(one, User))


def test_a_model_that_rejects_random_values_needs_a_strategy():
    """Otherwise its command would never be generated."""

    class Picky(BaseModel):
        flag: Annotated[bool, AfterValidator(lambda _: int("never"))]

    class Machine(TypedStateMachine, transactional=False):
        @command
        def take(self, value: Picky) -> None: ...

    with pytest.raises(TypeError, match="pass one in `values`"):
        command_sequences(Machine)
