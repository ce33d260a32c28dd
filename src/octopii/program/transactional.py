"""For which classes of a program `transactional=True` is in effect, as part of the replicated state.

The log names a class as "<part>:<class>", with the part of a composite that it runs in, or as "<class>". Once a name is
in the log, it stays active. A class that takes the place of a named one counts as renamed.
"""

from collections.abc import Iterable
from typing import Final

from octopii.state_machine import StateMachine, find_parts
from octopii.typed import TypedStateMachine
from octopii.typed.transactional import ClassKey, class_key, is_declared


class TransactionalClasses:
    """The typed classes of one program, and the names that the log has activated."""

    def __init__(self, state_machine: StateMachine) -> None:
        self._classes: dict[str, set[type]] = {}
        for place, part in find_parts(state_machine):
            if isinstance(part, TypedStateMachine):
                self._classes.setdefault(place + type(part).__name__, set()).add(type(part))
        self.declared: Final = tuple(sorted(name for name, of in self._classes.items() if any(map(is_declared, of))))
        """The names of this program's classes with the keyword."""
        self.activated: tuple[str, ...] = ()
        """The names in the log."""
        self.pending: tuple[str, ...] = self.declared
        """The declared names for which the keyword is not in effect yet."""

    @property
    def in_effect(self) -> dict[ClassKey, bool]:
        """For each class with the keyword, whether its commands are transactions now."""
        names = sorted(self.declared, key=lambda name: name not in self.pending)  # a class may run in several parts
        return {class_key(cls): name not in self.pending for name in names for cls in self._classes[name]}

    def set_activated(self, names: Iterable[str]) -> str:
        """Replace the activated names. If this program lacks the keyword for one, return it and change nothing."""
        activated, pending = tuple(sorted(set(names))), set(self.declared)
        for name in activated:
            own = self._own_name(name, activated)
            if own not in self.declared:
                return name
            pending.discard(own)
        self.activated, self.pending = activated, tuple(sorted(pending))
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
