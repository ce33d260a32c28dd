"""A method that release 1.8 called to compact an `ImmutableStateMachine` is never ignored silently."""

import pytest

from octopii.machines import ImmutableStateMachine


class Count(ImmutableStateMachine[int]):
    def initial(self):
        return 1

    def transition(self, state, command):
        return state + 1, b""

    def encode(self, state):
        return b"%d" % state

    def decode(self, data):
        return int(bytes(data))


class Expiry:
    def compacted(self, state):
        return 0


@pytest.mark.parametrize(
    ("bases", "attributes"),
    [((Count,), {"compacted": Expiry.compacted}), ((Expiry, Count), {})],
    ids=["own", "mixin"],
)
def test_a_class_with_compacted_in_place_of_compact_state_is_refused_with_the_edit(bases, attributes):
    with pytest.raises(TypeError, match=r"Old\.compacted.*rename it to compact_state"):
        type("Old", bases, attributes)


@pytest.mark.parametrize(
    ("attributes", "state"),
    [
        ({"compacted": Expiry.compacted, "compact_state": lambda self, state: self.compacted(state)}, 0),
        ({"compacted": Expiry.compacted, "query_state": lambda self, state, query: b""}, 1),
        ({"compacted": lambda self: True}, 1),
        ({"compacted": False}, 1),
    ],
    ids=["called by the hook", "beside a present name", "other parameters", "no method"],
)
def test_the_name_stays_free_where_it_was_never_the_hook(attributes, state):
    machine = type("New", (Count,), attributes)()
    machine.compact()
    assert machine.state == state
