"""Errors whose class is not in `errors`. If one of its bases is, a caller in Python still gets the class.

Such an error is sent like a declared one, with the name `UNLISTED` and these arguments:

    [[qualified name of the class, of its base, ...], encoded arguments]

That depends only on the class that was raised, and not on the other classes that a node has imported.
"""

import functools
from collections.abc import Callable
from typing import Final

import msgspec

from octopii.errors import MAX_ARGUMENTS_BYTES, CommandError, QueueEmpty
from octopii.state_machine import StateMachine
from octopii.typed.calls.arguments import Change, ErrorCodec, takes_any_arguments
from octopii.version import DIRECT_CALLS_VERSION

UNLISTED: Final = "octopii.errors.CommandError"
"""No declared error has this name, so a caller that cannot find the class raises a plain `CommandError`."""

ErrorClasses = tuple[type[CommandError], ...]

_codec: Final[Callable[..., ErrorCodec]] = functools.lru_cache(ErrorCodec)


def declare_unlisted(error: CommandError, listed: ErrorClasses, state_machine: StateMachine) -> None:
    """Attach the encoded exception to `error`, or warn that callers cannot catch its class."""
    kind = type(error)
    environment = state_machine.clock.octopii_environment
    warning = f"callers cannot catch {kind.__name__}"
    if not isinstance(error, listed):
        environment.warn(f"{warning}: list it or a base class in `errors`")
        return
    names = [base.__qualname__ for base in kind.__mro__]
    changes: list[Change] = []
    try:
        payload = msgspec.msgpack.encode((names, _codec(kind).encode(error, state_machine, changes)))
        if len(payload) > MAX_ARGUMENTS_BYTES:
            raise TypeError("its arguments are too large")
        if str(error) == QueueEmpty.TEXT:
            raise TypeError("its text stands for QueueEmpty")
    except Exception as reason:  # noqa: BLE001  (the user's classes may raise anything, and the rejection has to stay)
        environment.warn(f"{warning}: {reason}")
        return
    for change in changes:
        environment.warn(f"{kind.__name__}(): {change.name}: {change.text}")
    if _find_class(names, listed) is not kind:
        environment.warn(f"{warning}: another error has the same name; rename one of them")
    # Outside a cluster the error stays as it is, because `==` compares its attributes.
    if environment.is_replicated and environment.cluster_version >= DIRECT_CALLS_VERSION:
        error.encoded_error = (UNLISTED, payload)


def decode_unlisted(error: CommandError, payload: bytes, listed: ErrorClasses) -> CommandError:
    """Create the exception again, or else its nearest base if that needs only the text, or else return `error`."""
    try:
        names, arguments = msgspec.msgpack.decode(payload)
        kind = _find_class(names, listed)
        if kind.__qualname__ == names[0]:
            copy = _codec(kind).decode(error, arguments)
            if str(copy) != str(error):  # an argument without a declared type may arrive changed
                copy.args = error.args
            return copy
        return kind(*error.args) if takes_any_arguments(kind) else error
    except Exception:  # noqa: BLE001  (user code: if the class has changed, the text must do)
        return error


def _find_class(names: list[str], listed: ErrorClasses) -> type[CommandError]:
    """Return the class for the first name that exactly one of the listed errors and their subclasses has."""
    kinds = list(listed)
    for kind in kinds:  # it grows
        if kind.__qualname__ in names:
            kinds += kind.__subclasses__()
    for name in names:
        # The last class of a module replaces its namesakes: `dataclass(slots=True)`, for example, defines it twice.
        found = {kind if "<locals>" in name else kind.__module__: kind for kind in kinds if kind.__qualname__ == name}
        if len(found) == 1:
            return found.popitem()[1]
    return CommandError
