"""Where `octopii serve` sends what the commands of a class log."""

import json

import pytest

from octopii import BlockingClient
from tests.support.processes import running_cluster

pytestmark = pytest.mark.integration

MODULE = """
import logging
from octopii.machines import KvStateMachine

log = logging.getLogger(__name__)
{at_import}

class Shop(KvStateMachine):
    def apply(self, command):
        {in_command}
        log.info("has sold")
        logging.getLogger("library").info("chatter")
        return b""
"""
OWN_FORMAT = "logging.basicConfig(level='INFO', format='own: %(message)s')"


def logged(directory, log_format="text", at_import="", in_command=""):
    """Run one command, and return the lines that it has logged."""
    (directory / "shop.py").write_text(MODULE.format(at_import=at_import, in_command=in_command))
    extra = ("--state-machine", "shop:Shop", "--log-format", log_format)
    with running_cluster(directory, 1, extra=extra, cwd=directory) as nodes, BlockingClient(nodes.cluster) as client:
        client.propose(b"buy")
    return [line for line in nodes.servers[1].log.splitlines() if "has sold" in line or "chatter" in line]


def test_info_of_the_class_is_printed_without_that_of_libraries(tmp_path):
    """The module has not set up logging."""
    (line,) = logged(tmp_path)
    assert line.endswith(" INFO has sold")


def test_info_of_the_class_follows_the_log_format(tmp_path):
    """A line of text would break a reader of JSON."""
    assert [json.loads(line)["logger"] for line in logged(tmp_path, "json")] == ["shop"]


@pytest.mark.parametrize(
    ("place", "log_format"), [("at_import", "text"), ("in_command", "text"), ("in_command", "json")]
)
def test_basic_config_takes_effect_and_doubles_nothing(tmp_path, place, log_format):
    """That holds even if it runs after the node has started."""
    assert logged(tmp_path, log_format, **{place: OWN_FORMAT}) == ["own: has sold", "own: chatter"]


@pytest.mark.parametrize("setup", ["logging.basicConfig()", "log.setLevel('WARNING')"])
def test_a_level_that_the_module_has_chosen_stays(tmp_path, setup):
    """Both choose WARNING."""
    assert logged(tmp_path, at_import=setup) == []
