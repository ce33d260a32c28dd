"""Temporary directories for state machines that keep files, in simulations and tests."""

import shutil
import tempfile
import weakref
from collections.abc import Callable

from octopii.state_machine import StateMachine, create_state_machine


class TemporaryDirectories:
    """Creates empty directories. They are deleted with this object, or when the interpreter ends."""

    def __init__(self) -> None:
        self._paths: list[str] = []
        self._finalizer = weakref.finalize(self, _delete, self._paths)

    def create(self) -> str:
        """Return a new, empty directory."""
        self._paths.append(tempfile.mkdtemp(prefix="octopii-"))
        return self._paths[-1]

    def provide(self, factory: Callable[[], StateMachine]) -> Callable[[], StateMachine]:
        """Return a factory of the same state machines, with a `scratch_dir` after `__init__`."""

        def create() -> StateMachine:
            state_machine = create_state_machine(factory)
            state_machine.clock.octopii_environment.create_scratch_dir = self.create
            return state_machine

        return create

    def close(self) -> None:
        """Delete the directories."""
        self._finalizer()


def _delete(paths: list[str]) -> None:
    for path in paths:
        shutil.rmtree(path, ignore_errors=True)
