"""The keyword `transactional=True` and the base class `Replicated`: which classes have them, and where they count.

Both change what a command does, so in a cluster the log decides whether they are in effect (program/transactional.py).
"""

from contextvars import ContextVar

from octopii.machine_api.outbox import ACTIVE
from octopii.state_machine import StateMachine
from octopii.typed.leniency import has_class_checks, is_creating
from octopii.version import STRICT_KEYWORD_VERSION

_KEYWORD = "octopii.transactional"
"""The class attribute that holds the keyword. It is no identifier, so it cannot collide with a name of the user."""

_HAS_CHOSEN = "octopii.has_chosen"
"""The class attribute of a class that has the keyword with either value."""

REPLICATED = "+Replicated"
"""Is the class attribute of that base class. After the name of a class, it stands for that class's strict checks."""

ALWAYS_TRANSACTIONAL = "octopii.always_transactional"
"""Is the class attribute of a base class whose commands are transactions even before the log says so.

A class with tables has it, because its rows are always rolled back. The log only keeps a program from disagreeing with
its predecessor, and that predecessor runs no command with tables.
"""

RUNS_RESTORE = ContextVar("runs_restore", default=False)
"""Whether the user's own `restore` is running. It writes as a command does, but has to load whatever was stored."""

ClassKey = tuple[str, str]


def class_key(cls: type, suffix: str = "") -> ClassKey:
    """Identify a class in this process, also one that a factory defines anew for each restore."""
    return cls.__module__, cls.__qualname__ + suffix


def declare(cls: type, transactional: object) -> None:
    """Record the keyword of a class; None inherits it. Raises `TypeError` for anything but a bool."""
    if transactional is None:
        if has_replicated_base(cls):  # an earlier base may have ended the transactions of its own bases
            setattr(cls, _KEYWORD, True)
        return
    if not isinstance(transactional, bool):
        raise TypeError(f"{cls.__name__}: transactional has to be True or False, not {transactional!r}")
    if not transactional and has_replicated_base(cls):
        raise TypeError(f"{cls.__name__}: the commands of a Replicated class are transactions; remove the keyword")
    setattr(cls, _HAS_CHOSEN, True)
    # A False with nothing to override only answers `require_choice`. The program counts as the same code without it
    # (program/code_hash.py), so it must not hide the True that a subclass gets from another base.
    if transactional or is_declared(cls):
        setattr(cls, _KEYWORD, transactional)


def require_choice(cls: type) -> None:
    """Raise `TypeError` unless a class, or one of its bases, says what becomes of the changes of a failed command.

    Either default would silently hurt somebody: a transfer needs the undo, and a count of failed logins its absence.
    """
    if not hasattr(cls, _HAS_CHOSEN) and has_class_checks():
        raise TypeError(
            f"{cls.__name__} has to choose what a command that raises leaves behind: write transactional=False after "
            "its bases to keep the command's changes, or derive it from Replicated to undo them. If the class has "
            "stored data, begin with the keyword. It then stays the same program, unless another of its classes "
            "already had transactional=False: then deploy the edit under release 1.8, or stop all nodes cleanly first"
        )


def is_declared(cls: type) -> bool:
    """Whether the class has `transactional=True`, itself or from a base."""
    return getattr(cls, _KEYWORD, False)


def has_replicated_base(cls: type) -> bool:
    """Whether the class derives from `Replicated`."""
    return hasattr(cls, REPLICATED)


def refuses_losses(cls: type) -> bool:
    """Whether it is an error, here and now, to store a value in this class that would lose something."""
    outbox = ACTIVE.outbox
    if outbox is None:  # a restore or a migration, unless it is `__init__`
        return is_creating() and has_replicated_base(cls)
    in_effect = outbox.environment.transactional
    refuses = has_replicated_base(cls) if in_effect is None else class_key(cls, REPLICATED) in in_effect
    # The keyword leaves the initial state alone, also that of an instance which a command creates. Stored logs begin
    # with that state, and a class that could not be created any more could not open them.
    if not refuses and outbox.environment.cluster_version >= STRICT_KEYWORD_VERSION and not is_creating():
        refuses = is_declared(cls) if in_effect is None else in_effect.get(class_key(cls), False)
    return refuses and not RUNS_RESTORE.get()


def is_active(state_machine: StateMachine) -> bool:
    """Whether the command that is being applied is a transaction. Outside a cluster, the declaration decides."""
    cls = type(state_machine)
    if not getattr(cls, _KEYWORD, False):
        return False
    if hasattr(cls, ALWAYS_TRANSACTIONAL):
        return True
    in_effect = state_machine.clock.octopii_environment.transactional
    try:
        return in_effect is None or in_effect[cls.__module__, cls.__qualname__]  # `class_key`, without a call
    except KeyError:
        state_machine.clock.octopii_environment.warn(
            f"transactional=True is not in effect for {cls.__name__}, because the node did not see this class at its "
            f"start: in use_clock of the state machine that creates it, call {cls.__name__}().use_clock(clock)"
        )
        return False
