"""A generated class does the same in a direct call, through a node and over HTTP, or the direct call warns."""

import random
import warnings
from collections import deque
from copy import deepcopy
from functools import partial
from typing import NamedTuple

import msgspec
import pytest

from octopii import ApplyFailed, CommandError
from octopii.http import HttpServer
from octopii.typed.transactional import is_declared
from tests.http.typed_calls import post
from tests.typed.differential.classes import ERRORS, generate_class, generate_scenarios

SEEDS = [pytest.param(seed, marks=pytest.mark.slow if seed == 3 else pytest.mark.heavy) for seed in range(14)]


class Rejection(NamedTuple):
    """A `CommandError`, with the classes that catch it."""

    text: str
    catchers: list
    left: int | None


class Failure(NamedTuple):
    """Any other exception. A caller gets its name in `ApplyFailed`."""

    name: str


def outcome(function, call):
    try:
        return deepcopy(function(**deepcopy(call.arguments)))
    except CommandError as error:
        catchers = [kind for kind in [*ERRORS, LookupError] if isinstance(error, kind)]
        return Rejection(str(error), catchers, getattr(error, "left", None))
    except ApplyFailed as error:
        return Failure(error.exception)
    except (TypeError, ValueError, KeyError, OverflowError, RuntimeError) as error:
        return Failure(type(error).__name__)


def run_directly(cls, scenario):
    """Return the outcomes, and the texts of the warnings."""
    instance = cls()
    with warnings.catch_warnings(record=True) as caught:
        warnings.simplefilter("always")
        outcomes = [outcome(getattr(instance, call.method), call) for call in scenario]
    return outcomes, [str(warning.message) for warning in caught]


def as_json(value):
    def plain(other):
        return list(other) if isinstance(other, deque) else other.model_dump(mode="json")

    return msgspec.json.decode(msgspec.json.encode(value, enc_hook=plain))


def agrees_over_http(url, cls, call, expected):
    route = "query" if getattr(cls, call.method).is_query else "call"
    answer = post(url, f"v1/{route}/{call.method}", as_json(call.arguments))
    if isinstance(expected, Rejection):
        return answer.status == 409 and answer.json["detail"] == expected.text
    if isinstance(expected, Failure):
        return answer.status == 409 and answer.json["detail"].startswith(expected.name)
    return answer.status == 200 and answer.json == as_json(expected)


def find_differences(cls, scenario, client, url):
    direct, warned = run_directly(cls, scenario)
    served = [outcome(partial(client.call, getattr(cls, call.method)), call) for call in scenario]
    careless = [call for call in scenario if call.is_careless]
    if warned and not careless:
        yield f"a needless warning: {warned}"
    # The manual lists this: without transactions, the state refuses an argument that a node converts to an equal one.
    is_listed = not is_declared(cls) and "frozenset" in repr(careless) and Failure("TypeError") in direct
    if direct != served and not (warned or is_listed):
        yield f"directly {direct}, on a node {served}"
    if not any("value" in call.arguments for call in careless):  # JSON cannot tell a tuple from a list, for example
        for call, expected in zip(scenario, served, strict=True):
            if not agrees_over_http(url, cls, call, expected):
                yield f"over HTTP, {call.method} does not give {expected}"


@pytest.mark.parametrize("transactional", [True, False])
@pytest.mark.parametrize("seed", SEEDS)
def test_a_direct_call_agrees_with_a_node_and_with_http_or_warns(octopii_cluster, seed, transactional):
    """That covers results, the classes that catch each error, and the state, which the last call returns."""
    rng = random.Random(seed)
    cls, kinds = generate_class(rng, seed, transactional=transactional)
    cluster = octopii_cluster(cls, nodes=1)
    with HttpServer(cluster.leader) as server:
        differences = [
            f"{kind.hint}, {scenario[1]}: {difference}"
            for name, kind in kinds.items()
            for scenario in generate_scenarios(rng, name, kind)
            for difference in find_differences(cls, scenario, cluster.client, server.url)
        ]
    assert not differences, "\n".join(differences)
