"""`@cleanup_commands`, which names the commands of a byte state machine that a full cluster still accepts."""

from collections.abc import Callable
from typing import Final, TypeAlias, TypeVar
from weakref import WeakKeyDictionary

from octopii.state_machine import StateMachine

S = TypeVar("S", bound=type[StateMachine])

CleanupRule: TypeAlias = bytes | Callable[[bytes], bool]
"""The first bytes of clean-up commands, or a function that recognises them."""

_RULES: Final[WeakKeyDictionary[type, tuple[CleanupRule, ...]]] = WeakKeyDictionary()
"""By decorated class. An attribute would take a name away from users' classes."""


def cleanup_commands(*rules: CleanupRule) -> Callable[[S], S]:
    """Decorate a `StateMachine` class to name the commands that pass while the cluster's memory or disks are full.

    Each rule is a prefix of such commands, as in `@cleanup_commands(b"DELETE ")`, or a function that gets a command and
    returns whether to accept it. The function runs on the node's thread, so it has to be quick and must not read the
    state. If it raises an exception, the command is refused. Subclasses inherit the rules, and may add more.

    A typed class uses `@command(cleanup=True)` instead.
    """
    if not rules or any(isinstance(rule, type) or not (type(rule) is bytes or callable(rule)) for rule in rules):
        raise TypeError('cleanup_commands takes bytes or functions, as in @cleanup_commands(b"DELETE ")')

    def decorate(cls: S) -> S:
        if not (isinstance(cls, type) and issubclass(cls, StateMachine)):
            raise TypeError("@cleanup_commands decorates a StateMachine class; a method takes @command(cleanup=True)")
        _RULES[cls] = _RULES.get(cls, ()) + rules
        return cls

    return decorate


def cleanup_rules(cls: type[StateMachine]) -> list[CleanupRule]:
    """Return the rules of a class and of its base classes."""
    return [rule for base in cls.__mro__ for rule in _RULES.get(base, ())]
