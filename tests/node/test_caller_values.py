"""A call is refused if one of its values would be dropped, or would arrive as another parameter."""

import pytest

from octopii import BlockingClient, CommandError, Config, TooLarge, TypedStateMachine, command
from tests.node.served_classes import in_a_composite, serving
from tests.typed.orders import INSERTED, NEW, OLD, order_class


def test_a_value_that_the_cluster_has_no_place_for_is_refused(tmp_path):
    """Nothing has run, and no key is used up. The same caller works with the defaults, and may repeat a call."""
    order = order_class(NEW)
    with serving(tmp_path, in_a_composite(OLD)) as node, BlockingClient([node.address]) as client:
        for at in (client, node):
            for call, method, arguments, name in (
                (at.call, NEW.order, (1, 0, 5), "parameter tip"),
                (at.call, NEW.order.options(idempotency_key="k"), (1, 0, 5), "parameter tip"),
                (at.call, NEW.put, (order(1, "fragile"),), "field Order.note"),
                (at.call, NEW.listed, (1,), "parameter skip"),
                (lambda *given, at=at: next(at.observe(*given)), NEW.listed, (1,), "parameter skip"),
            ):
                with pytest.raises(CommandError, match=f"{method.name} was not run.* no {name}.* Give the caller"):
                    call(method, *arguments)
        client.call(NEW.put, order(1))
        for at in (client, node):
            at.call(NEW.order.options(idempotency_key="k"), 2, off=5)
        assert client.call(NEW.listed) == [1, -3]


def test_a_value_does_not_arrive_as_an_inserted_parameter(tmp_path):
    """An old caller works only while the parameter that has moved is at its default."""
    with serving(tmp_path, INSERTED()) as node:
        with pytest.raises(CommandError, match="parameter off would arrive as fee"):
            node.call(OLD.order, 1, off=5)
        node.call(OLD.order, 1)
        assert node.call(OLD.listed) == [1]


def test_the_description_does_not_count_for_the_limit_of_a_command(tmp_path):
    """A call of exactly `max_command_bytes` runs, and one byte more is refused."""

    class Blobs(TypedStateMachine, transactional=True):
        @command
        def size(self, data: bytes) -> int:
            return len(data)

    room = Config().max_command_bytes - len(Blobs.size.encode(bytes(1 << 17))) + (1 << 17)
    with serving(tmp_path, Blobs()) as node, BlockingClient([node.address]) as client:
        for at in (client, node):
            assert at.call(Blobs.size, bytes(room)) == room
            with pytest.raises(TooLarge):
                at.call(Blobs.size, bytes(room + 1))
