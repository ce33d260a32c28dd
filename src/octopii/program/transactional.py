"""For which classes of a program `transactional=True` and `Replicated` are in effect, as part of the replicated state.

The log names a class as "<part>:<class>", with the part of a composite that it runs in, or as "<class>". Once a name is
in the log, it stays active. A class that takes the place of a named one counts as renamed.

From cluster version 8 on, "<name>+Replicated" begins the strict checks of that base class, and "<name>-Replicated"
ends them. In between, they also hold for a class without the base class, so that old and new code agree on each
command. From cluster version 10 on, these names change nothing, because the keyword alone brings the strict checks.
They are still logged, since a member does not know the version when it tells the others what it declares.
"""

from collections.abc import Iterable
from typing import Final

from octopii.state_machine import StateMachine, find_parts
from octopii.typed import TypedStateMachine
from octopii.typed.transactional import REPLICATED, ClassKey, class_key, has_replicated_base, is_declared

_NOT_REPLICATED = "-Replicated"


def names_strict_checks(name: str) -> bool:
    """Whether a declared or pending name stands for the strict checks of `Replicated`, and not for the keyword."""
    return name.endswith((REPLICATED, _NOT_REPLICATED))


class TransactionalClasses:
    """The typed classes of one program, and the names that the log has activated."""

    def __init__(self, state_machine: StateMachine) -> None:
        self._classes: dict[str, set[type]] = {}
        for place, part in find_parts(state_machine):
            if isinstance(part, TypedStateMachine):
                self._classes.setdefault(place + type(part).__name__, set()).add(type(part))
        self._with_keyword = sorted(name for name, of in self._classes.items() if any(map(is_declared, of)))
        bases = [name + REPLICATED for name in self._with_keyword if any(map(has_replicated_base, self._classes[name]))]
        self.declared: Final = (*self._with_keyword, *bases)
        """The names that this program wants to be active."""
        self.activated: tuple[str, ...] = ()
        """The names in the log."""
        self.pending: tuple[str, ...] = self.declared
        """The names that the log still lacks, until the classes behave as they are declared."""
        self._strict_names: set[str] = set()

    @property
    def in_effect(self) -> dict[ClassKey, bool]:
        """For each class with the keyword, whether its commands are transactions now. Strict checks add a key."""
        # A class may run in several parts.
        names = sorted(self._with_keyword, key=lambda name: name not in self.pending)
        found = {class_key(cls): name not in self.pending for name in names for cls in self._classes[name]}
        return found | {class_key(cls, REPLICATED): True for name in self._strict_names for cls in self._classes[name]}

    def set_activated(self, names: Iterable[str]) -> str:
        """Replace the activated names. If this program lacks the keyword for one, return it and change nothing."""
        given = set(names)
        for end in [name for name in given if name.endswith(_NOT_REPLICATED)]:
            given -= {end, end.removesuffix(_NOT_REPLICATED) + REPLICATED}
        activated = tuple(sorted(given))
        pending = set(self.declared)
        strict_names = set()
        for name in activated:
            logged = name.removesuffix(REPLICATED)
            own = self._own_name(logged, activated)
            if own not in self.declared:
                return logged
            if name == logged:
                pending.discard(own)
                continue
            strict_names.add(own)
            pending.discard(own + REPLICATED)
            if own + REPLICATED not in self.declared:
                pending.add(logged + _NOT_REPLICATED)
        self.activated = activated
        self.pending = tuple(sorted(pending))
        self._strict_names = strict_names
        return ""

    def _own_name(self, name: str, activated: tuple[str, ...]) -> str:
        """Return the class of this program that a name in the log stands for; empty if there is none."""
        if name in self._classes:
            return name
        place = name.rpartition(":")[0]
        here = [own for own in self._classes if own.rpartition(":")[0] == place]
        if not here:  # it may have moved into a composite
            return next((own for own in self._classes if own.endswith(f":{name}")), "")
        new = [own for own in here if own not in activated]
        if not new:  # the log has its new name too
            return here[0]
        renamed = [own for own in new if own in self.declared]
        return renamed[0] if len(renamed) == 1 else ""
