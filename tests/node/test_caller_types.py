"""A call is refused if the caller's enums mean something else in the program that runs it."""

import pytest

from octopii import BlockingClient, CommandError, ResultNotKept
from tests.node.cluster import free_addresses
from tests.node.served_classes import in_a_composite, serving
from tests.typed.accounts import EXTENDED, OLD, RENUMBERED, closed


@pytest.mark.parametrize(
    ("running", "caller", "create"), [(RENUMBERED, OLD, lambda cls: cls()), (OLD, RENUMBERED, in_a_composite)]
)
def test_arguments_and_results_that_would_be_misread_are_refused(tmp_path, running, caller, create):
    """This holds for every kind of call, of clients and of the node itself. Nothing has run, and no key is used up."""
    with serving(tmp_path, create(running)) as node, BlockingClient([node.address]) as client:
        client.call(running.close, "ann")
        for at in (client, node):
            for call, method, *arguments in (
                (at.call, caller.put, "bob", closed(caller)),
                (at.call, caller.close, "bob"),
                (at.call, caller.close.options(idempotency_key="k"), "bob"),
                (at.call, caller.get, "ann"),
                (at.call, caller.count, closed(caller)),
                (lambda *given, at=at: next(at.observe(*given)), caller.get, "ann"),
            ):
                text = rf"{method.name} was not run.* State.CLOSED has the value \d, but .* Give the caller the types"
                with pytest.raises(CommandError, match=text):
                    call(method, *arguments)
        assert client.call(caller.names) == ["ann"]
        assert client.call(running.close.options(idempotency_key="k"), "bob") is closed(running)


@pytest.mark.integration
def test_a_client_that_stays_is_checked_against_each_program(tmp_path):
    """An added member changes neither its calls nor their keys. A kept result is not given to it in other numbers."""
    (address,) = free_addresses(1)
    with BlockingClient([address]) as client:
        with serving(tmp_path, OLD(), address) as node:
            node.propose(OLD.put.encode("ann", closed(OLD)), idempotency_key="put")
            assert client.call(EXTENDED.close, "bob") is closed(EXTENDED)
        with serving(tmp_path, EXTENDED(), address) as node:
            node.call(EXTENDED.put, "ann", EXTENDED.close.result_type.OPEN)
            client.call(OLD.put.options(idempotency_key="put"), "ann", closed(OLD))
            assert client.call(OLD.get, "ann").name == "OPEN"
            client.call(OLD.put, "cid", closed(OLD))
        with serving(tmp_path, RENUMBERED(), address) as node:
            with pytest.raises(CommandError, match="put was not run"):
                client.call(OLD.put, "dan", closed(OLD))
            node.call(RENUMBERED.close.options(idempotency_key="close"), "dan")
            with pytest.raises(ResultNotKept):
                client.call(OLD.close.options(idempotency_key="close"), "dan")
