"""The class keyword `transactional=True`: which classes declare it, and where in the log it is in effect."""

from octopii.state_machine import StateMachine

_KEYWORD = "octopii.transactional"
"""The class attribute that holds the keyword. It is no identifier, so it cannot collide with a name of the user."""


def declare(cls: type, transactional: object) -> None:
    """Record the keyword of a class; None inherits it. Raises `TypeError` for anything but a bool."""
    if transactional is None:
        return
    if not isinstance(transactional, bool):
        raise TypeError(f"{cls.__name__}: transactional has to be True or False, not {transactional!r}")
    setattr(cls, _KEYWORD, transactional)


def is_declared(cls: type) -> bool:
    """Whether the class has `transactional=True`, itself or from a base."""
    return getattr(cls, _KEYWORD, False)


def is_active(state_machine: StateMachine) -> bool:
    """Whether the command that is being applied is a transaction. Outside a cluster, the declaration decides."""
    return getattr(type(state_machine), _KEYWORD, False)
