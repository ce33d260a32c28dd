"""Where the rules of release 1.1 hold, which let some values change on their way; see encoding/changes.py.

They hold for entries of earlier cluster versions, and while a state machine is created, because those entries begin
with its initial state.
"""

from contextvars import ContextVar
from typing import Final

from octopii.log_text import get_logger
from octopii.outbox import ACTIVE
from octopii.version import UNCHANGED_VALUES_VERSION

logger: Final = get_logger("octopii.node")

IS_CREATING: Final = ContextVar("octopii.is_creating", default=False)
"""Whether a typed state machine is being created."""


def is_lenient() -> bool:
    """Whether a changed value only causes a warning. Types and tasks belong to no cluster, so the command decides."""
    outbox = ACTIVE.outbox
    return IS_CREATING.get() or (outbox is not None and outbox.environment.cluster_version < UNCHANGED_VALUES_VERSION)


def report_change(text: str) -> None:
    """Raise `TypeError` for a value that would change, or warn of it under the earlier rules."""
    if not is_lenient():
        raise TypeError(text) from None
    if ACTIVE.outbox is None:
        logger.warning("%s", text)
    else:
        ACTIVE.outbox.environment.warn(text)
