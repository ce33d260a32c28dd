"""A shop on one embedded node, and the commands that read its state and history from the disk."""

import json
from dataclasses import dataclass

from octopii import Config, TypedStateMachine, command
from tests.cli.processes import invoke
from tests.node.cluster import free_addresses

MACHINE = ("--state-machine", f"{__name__}:Shop")
NAMES = ["tea", "\x1b[2J", "mistake"]
PRICE = 3
QUICK = {"election_timeout": 0.1, "heartbeat_interval": 0.02}


@dataclass
class Order:
    price: int


class Shop(TypedStateMachine, transactional=False):
    orders: dict[str, list[Order]]

    @command
    def order(self, name: str) -> None:
        self.orders[name] = [Order(PRICE)]
        print("a line that is no JSON")

    @command
    def clear(self) -> None:
        self.orders.clear()


def config_for(path, **settings):
    (address,) = free_addresses(1)
    return Config(node_id=1, bind_addr=address, data_dir=path, is_initial_leader=True, **QUICK, **settings)


def state(*source):
    ran = invoke("state", *source, *MACHINE)
    assert ran.returncode == 0, ran.stderr
    return json.loads(ran.stdout)["orders"]


def history(directory):
    return [json.loads(line) for line in invoke("history", directory, "--json").stdout.splitlines()]
