"""The class keyword `transactional=True`: which classes declare it, and where in the log it is in effect."""

from octopii.state_machine import StateMachine

_KEYWORD = "octopii.transactional"
"""The class attribute that holds the keyword. It is no identifier, so it cannot collide with a name of the user."""

ClassKey = tuple[str, str]


def class_key(cls: type) -> ClassKey:
    """Identify a class in this process, also one that a factory defines anew for each restore."""
    return cls.__module__, cls.__qualname__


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
    cls = type(state_machine)
    if not getattr(cls, _KEYWORD, False):
        return False
    in_effect = state_machine.clock.octopii_environment.transactional
    try:
        return in_effect is None or in_effect[cls.__module__, cls.__qualname__]  # `class_key`, without a call
    except KeyError:
        state_machine.clock.octopii_environment.warn(
            f"transactional=True is not in effect for {cls.__name__}, because the node did not see this class at its "
            f"start: in use_clock of the state machine that creates it, call {cls.__name__}().use_clock(clock)"
        )
        return False
