"""A typed call goes to the class that it names, and never silently to another."""

import msgspec
import pytest

from octopii import CommandError, ConfigError, TypedStateMachine, command
from octopii.machines import CompositeStateMachine, IncrementalStateMachine, ShardedStateMachine
from octopii.typed.classes import describe_classes, find_prefix
from tests.typed.shop import Items, Users, shop


def prefix(method, state_machine, **options):
    """Return the prefix that a client finds."""
    return find_prefix(method, msgspec.to_builtins(describe_classes(state_machine, **options)))


class Admins(Users):
    @command
    def add(self, name: str) -> str:
        return "admin"


def test_a_call_finds_the_part_with_its_class():
    """The class itself comes before a subclass, and before a class of the same name in another module."""
    namesake = type("Users", (Items,), {"__module__": "other"})
    assert prefix(Items.add, shop()) == "items:"
    assert prefix(Users.add, shop(admins=Admins, other=namesake)) == "users:"
    assert prefix(Admins.names, shop(admins=Admins)) == "admins:"
    assert prefix(Users.add, shop(users=None, admins=Admins)) == "admins:"
    assert prefix(Items.add, CompositeStateMachine({"eu": lambda: IncrementalStateMachine(shop)})) == "eu:items:"


def test_a_part_is_never_guessed():
    """The caller names it if there are several, or none."""
    with pytest.raises(ConfigError, match=r"more than one part .* 'items' \(Items\), 'returns' \(Items\)"):
        prefix(Items.add, shop(returns=Items))
    assert prefix(Items.add.options(part="returns").options(timeout=1), shop(returns=Items)) == "returns:"
    with pytest.raises(ConfigError, match=r"no part .* has the class Admins"):
        prefix(Admins.add, shop())
    with pytest.raises(CommandError, match=r"names no part; .*options\(part="):
        shop().apply(Items.add.encode("apple"))
    assert Items.add.options(part="items").encode("apple") == b"items:" + Items.add.encode("apple")


@pytest.mark.parametrize(
    ("part", "create"),
    [
        (None, Users),
        (None, type("Both", (Users, Items), {})),
        (None, lambda: IncrementalStateMachine(Users)),
        (None, lambda: ShardedStateMachine(factory=Users)),
        ("users", shop),
    ],
)
def test_the_method_of_another_class_is_refused(part, create):
    """Also if a class inherits both, or inside a wrapper."""
    with pytest.raises(ConfigError, match=r"Items\.add would run the method of Users"):
        prefix(Items.add.options(part=part), create())


def test_related_classes_call_each_other_without_a_warning(caplog):
    """These are subclasses, bases, cooperating bases, and classes whose new name the node was told."""

    class Audited(TypedStateMachine, transactional=False):
        @command
        def add(self, name: str) -> str:
            return super().add(name)

    assert prefix(Users.add, Admins()) == prefix(Admins.add, Users()) == ""
    assert prefix(Users.add, type("Both", (Users, Items), {})()) == ""
    assert prefix(Items.add, type("Both", (Audited, Items), {})()) == ""
    assert prefix(Items.add, Users(), renamed_from="Items") == ""
    assert not caplog.records


def test_a_stub_or_a_renamed_class_works_with_one_warning(caplog):
    """Nothing tells it from a wrong class. A transactional class needs the right name."""

    class UsersStub(TypedStateMachine, transactional=False):
        @command
        def add(self, name: str) -> str: ...

    class People(UsersStub):
        users: list[str]

    class Strict(People, transactional=True):
        pass

    for cls in (UsersStub, UsersStub, People):
        assert prefix(cls.add, Users()) == ""
        assert caplog.text.count(f"calls of {cls.__name__} run the methods of Users") == 1
    with pytest.raises(ConfigError, match="name the class Users"):
        prefix(Strict.add, Users())


def test_a_composite_with_its_own_apply_gets_calls_unchanged():
    """It may route them in its own way."""

    class Own(CompositeStateMachine):
        def apply(self, command):
            return super().apply(b"items:" + command)

    assert prefix(Items.add, Own({"items": Items})) == ""
