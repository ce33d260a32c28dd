"""Random requests for each state machine that has a model."""

import random
from collections.abc import Callable

from octopii.machines import CounterStateMachine, KvStateMachine, RegistryStateMachine, TaskQueueStateMachine
from octopii.sim import CounterModel, KvModel, Model, QueueModel, RegistryModel
from octopii.state_machine import StateMachine

Request = Callable[[random.Random], bytes]


def kv_request(keys: int, values: int = 3) -> Request:
    """Return random requests for a key-value store. Half of them are reads."""

    def make(rng: random.Random) -> bytes:
        key = rng.randrange(keys)
        verb = rng.choices(("GET", "SET", "DELETE"), (5, 4, 1))[0]
        return f"{verb} key-{key}{f' {rng.randrange(values)}' if verb == 'SET' else ''}".encode()

    return make


def counter_request(counters: int) -> Request:
    """Return random requests for counters."""
    return lambda rng: rng.choice(["INC {}", "INC {} 2", "GET {}"]).format(f"c-{rng.randrange(counters)}").encode()


def registry_request(services: int) -> Request:
    """Return random requests for a service registry."""

    def make(rng: random.Random) -> bytes:
        verb = rng.choice(["REGISTER", "HEARTBEAT", "DEREGISTER", "LOOKUP", "DESCRIBE"])
        place = f" 10.0.0.{rng.randrange(3)} {rng.randrange(1, 4)} zone=z" if verb == "REGISTER" else ""
        return f"{verb} s-{rng.randrange(services)}{place}".encode()

    return make


def queue_request(ids: int) -> Request:
    """Return random requests for a task queue."""

    def make(rng: random.Random) -> bytes:
        verb = rng.choices(
            ["SUBMIT", "CLAIM", "START", "COMPLETE", "FAIL", "RELEASE", "STATUS"], (6, 5, 1, 2, 1, 1, 1)
        )[0]
        argument = {"SUBMIT": f"p{rng.randrange(3)}", "CLAIM": f"w{rng.randrange(3)}"}.get(
            verb, str(rng.randint(1, ids))
        )
        return f"{verb}\t{argument}".encode()

    return make


KINDS: dict[str, tuple[Callable[[], StateMachine], Model, Request]] = {
    "kv": (KvStateMachine, KvModel(), kv_request(2)),
    "counter": (CounterStateMachine, CounterModel(), counter_request(1)),
    "registry": (RegistryStateMachine, RegistryModel(), registry_request(1)),
    "queue": (TaskQueueStateMachine, QueueModel(), queue_request(3)),
}
