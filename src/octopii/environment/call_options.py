"""`CallOption`: an argument for a method of a state machine that cannot take one, such as `restore`.

Users write `snapshot`, `restore`, `next_wakeup` and `use_clock` with fixed signatures, and their wrappers and
composites call those methods of the state machines inside. So an option cannot be passed down. It waits in the
`Environment` instead, until the call returns or raises. There it also reaches a part that is called in a thread pool.

    a snapshot            `MAY_CHANGE_CODE` in machine_api/snapshot_options.py
    a restore             `RESTORE` in the same file
    a wake-up             `ASK_PART` in machine_api/wakeups.py
    a search for parts    `_FOUND_PARTS` in state_machine.py
"""

from collections.abc import Callable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from typing import Generic, TypeVar

from octopii.environment import Environment

T = TypeVar("T")


class CallOption(Generic[T]):
    """A value for one call of a state machine, and for the parts that share its clock.

    The call may also reach state machines with another clock: a temporary object of the user, or the object on which
    `IncrementalStateMachine` replays commands. The caller has not meant those, so they get a new default.
    """

    def __init__(self, name: str, create_default: Callable[[], T]) -> None:
        self._create_default = create_default
        self._innermost: ContextVar[T | None] = ContextVar(name, default=None)

    @contextmanager
    def given(self, environment: Environment, value: T) -> Iterator[None]:
        """Give the value to the state machines with this environment, within a `with` block."""
        outer = environment.call_options
        environment.call_options = outer | {self: value}
        token = self._innermost.set(value)
        try:
            yield
        finally:
            self._innermost.reset(token)
            environment.call_options = outer

    def get(self, environment: Environment) -> T:
        """Return the value for a state machine with this environment."""
        value: T | None = environment.call_options.get(self)
        return self._create_default() if value is None else value

    def get_for_any_clock(self) -> T:
        """Return the value of this thread's innermost call, for a rule that also holds in a part with its own clock."""
        value = self._innermost.get()
        return self._create_default() if value is None else value
