"""A node that is given no state machine."""

import pytest

from octopii import BlockingNode, Config, ConfigError, TypedStateMachine, command
from octopii.machines import CounterStateMachine, KvStateMachine


@pytest.fixture
def config(tmp_path):
    """The settings of a cluster with one node."""
    return Config(bind_addr="127.0.0.1:0", data_dir=str(tmp_path), is_initial_leader=True)


def test_it_continues_with_the_data_of_the_default_of_serve(config):
    """A program may drop its `KvStateMachine()`. Both stores keep their values, and stay apart."""
    with BlockingNode(config, KvStateMachine()) as node:
        node.kv.put("colour", "green")
        node.propose(b"SET colour blue")
        node.force_snapshot()
    with BlockingNode(config) as node, node.lock("report"):
        assert (node.kv.get("colour").value, node.query(b"GET colour")) == (b"green", b"blue")


def test_a_forgotten_state_machine_is_noticed(config):
    """The data of another class is refused, with the name of that class."""
    with BlockingNode(config, CounterStateMachine()) as node:
        node.kv.put("colour", "green")
    with pytest.raises(ConfigError, match="belongs to state machine CounterStateMachine"):
        BlockingNode(config).start()


def test_a_typed_call_says_that_the_state_machine_is_missing(config):
    """The error names the cause, not the bytes of the call."""

    class Bell(TypedStateMachine, transactional=False):
        @command
        def ring(self) -> None: ...

    with BlockingNode(config) as node, pytest.raises(ConfigError, match="created without a state machine"):
        node.call(Bell.ring)
