"""The commands of docs/deploy.md work on the three hosts of docs/operations.md."""

import json
import shutil

import pytest

from tests.cli.deployment import Deployment, blocks, certificates  # noqa: F401  # a fixture
from tests.cli.processes import invoke
from tests.support.processes import TIMEOUT_SECONDS
from tests.support.waiting import wait_until

HOSTS = (3, 2, 1)

INVENTORY = """
from octopii import TypedStateMachine, command


class Inventory(TypedStateMachine, transactional=True):
    ordered: int = 0

    @command
    def order(self, count: int) -> int:
        self.ordered += min(count, {limit})
        return self.ordered
"""


@pytest.fixture
def shop(tmp_path, certificates):  # noqa: F811
    """Three hosts with the previous code, whose nodes are not running yet. The operator has both versions."""
    shop = Deployment(tmp_path, certificates, "operations")
    (tmp_path / "previous").mkdir()
    (tmp_path / "previous/inventory.py").write_text(INVENTORY.format(limit=100))
    (tmp_path / "inventory.py").write_text(INVENTORY.format(limit=10))
    for host in HOSTS:
        shutil.copy(tmp_path / "previous/inventory.py", shop.settings(host).parent)
    yield shop
    shop.close()


def start(shop, *options):
    for host in HOSTS:
        shop.unit_options[host] = list(options)
    shop.start_all()
    shop.run("kv", "put", "--timeout", TIMEOUT_SECONDS, "colour", "green")
    wait_until(lambda: all(each["state"] == "active" for each in deploys(shop)))


def deploys(shop):
    return [node["deploy"] for node in json.loads(shop.run("status", "--json"))["nodes"]]


def order(shop, name="Inventory"):
    """Order 50 items, and return how many have been accepted so far."""
    return int(shop.type(f"octopii call --timeout {TIMEOUT_SECONDS} inventory:{name}.order count=50"))


def restart_with_the_command_of(shop, page, section):
    """Restart one node at a time with the `octopii serve` of a section."""
    (command,) = blocks(page, section, "sh")
    for host in HOSTS:
        shop.unit_options[host] = command.removeprefix("octopii serve --config /etc/octopii/node.toml").split()
        shop.type(f"# On host {host}\nsystemctl restart octopii")


@pytest.mark.integration
def test_a_deploy_and_its_reversal_go_by_the_recipes(shop):
    """The limit changes with the second restart, and not at all if the first one is taken back."""
    start(shop, "--state-machine", "inventory:Inventory")
    check, first, second, third = blocks("deploy", "One deploy", "sh")
    shop.type(check)
    assert "stands by on node 3" in shop.type(first)
    assert order(shop) == 50
    shop.follow("deploy", "Go back")
    assert len({each["program"] for each in deploys(shop)}) == 1
    shop.type(first + second)
    assert order(shop) == 60
    shop.type(third)
    assert (order(shop), [each["state"] for each in deploys(shop)]) == (70, ["active"] * 3)


@pytest.mark.heavy
def test_a_rehearsal_on_a_backup_shows_the_migrated_state(shop):
    """The classes are those of the page. With a mistaken comparison, the rehearsal warns and shows the damage."""
    (example,) = blocks("deploy", "Migrations", "python")
    for host in HOSTS:
        (shop.settings(host).parent / "shop.py").write_text(example.split("class Shop")[0].replace("OldShop", "Shop"))
    start(shop, "--state-machine", "shop:Shop")
    (recipe,) = blocks("deploy", "Migrations", "sh")
    (shop.directory / "shop.py").write_text(example)
    assert '"2": true' in shop.type(recipe)
    mistaken = example.split("assert")[0].replace("enums=[Status]", 'enums="names"').replace("status is", "status ==")
    (shop.directory / "shop.py").write_text(mistaken)
    printed = shop.type(recipe.splitlines()[-1] + " 2>&1")
    assert '"2": false' in printed
    assert "write 'PAID' instead of <Status.PAID: 'paid'>" in printed


@pytest.mark.heavy
@pytest.mark.parametrize(
    ("page", "section", "first_order"),
    [("deploy", "No node with the old code is left", 50), ("halted-node", "Accept a replay", 10)],
    ids=["old code", "accept replay"],
)
def test_a_cluster_without_its_old_code_recovers(shop, page, section, first_order):
    """The old code keeps the effect of an acknowledged order, and `--accept-replay` computes it again."""
    start(shop, "--state-machine", "inventory:Inventory")
    assert order(shop) == 50
    shop.close()
    for host in HOSTS:
        shutil.copy(shop.directory / "inventory.py", shop.settings(host).parent)
        shop.start(host)

    def is_stuck():
        ran = invoke("status", environment=shop.environment, cwd=shop.directory)
        return ran.returncode == 1 and b"no voter has the state of the active program" in ran.stdout

    wait_until(is_stuck)
    (recipe,) = blocks(page, section, "sh")
    shop.type(recipe)
    assert order(shop) == first_order + 10


@pytest.mark.heavy
def test_a_class_is_added_named_and_renamed(shop):
    """Each of the three deploys keeps the keys and the state."""
    start(shop)
    restart_with_the_command_of(shop, "deploy", "Add a class or SQL")
    assert order(shop) == 50
    restart_with_the_command_of(shop, "deploy", "What counts as a program")
    assert {each["active_program"] for each in deploys(shop)} == {"shop-1.5"}
    for directory in (shop.directory, *shop.directory.glob("host-*")):
        (directory / "inventory.py").write_text(INVENTORY.format(limit=100).replace("Inventory", "Stock"))
    restart_with_the_command_of(shop, "deploy", "Rename your class")
    assert order(shop, "Stock") == 100
    assert shop.run("kv", "get", "colour").strip() == b"green"
