"""Lets the first typed commands of a process get as close to the recursion limit as the later ones.

A typed command runs inside `Context.run`. Python 3.11 to 3.13 count that call towards the limit until they have
optimised the code that makes it. Without a warm-up, a command that had just enough of the stack would raise
`RecursionError` on a member that has recently started, or at the beginning of a replay.
"""

from functools import cache

from octopii.typed import Replicated, command

WARM_UP_CALLS = 32
"""Python 3.11 optimises a function at its eighth call, and later versions do so earlier."""


@cache
def warm_up_typed_commands() -> None:
    """Run commands of a class that belongs to no cluster, once in each process."""

    class WarmUp(Replicated):
        @command
        def do_nothing(self) -> None:
            pass

    state_machine = WarmUp()
    for _ in range(WARM_UP_CALLS):
        state_machine.do_nothing()
