"""Describes the parts of a running state machine, for the status page."""

from collections import deque
from typing import Literal

import msgspec

from octopii.machine_api.database import HasDatabase
from octopii.state_machine import StateMachine
from octopii.typed.machine import TypedStateMachine, declared_types
from octopii.typed.parts import routed_parts


class Part(msgspec.Struct, frozen=True):
    """A state machine, or a part of a composite. The names of its methods begin with `prefix`.

    `fields` has the number of items in each field of a typed class; null if it is no collection, or that is unknown.
    """

    prefix: str
    class_name: str
    kind: Literal["typed", "sql", "custom"]
    fields: dict[str, int | None] = {}


def describe_parts(state_machine: StateMachine, *, has_state: bool) -> list[Part]:
    """Any thread may call this, also during a command: it visits no item, and runs none of the user's code."""
    unwrapped = dict(routed_parts(state_machine, through_wrappers=False))
    parts = []
    for prefix, part in routed_parts(state_machine):
        name = type(part).__name__
        if isinstance(part, TypedStateMachine):
            is_whole = unwrapped.get(prefix) is part  # behind a wrapper, it may be one of several shards
            values = vars(part) if has_state and is_whole else {}
            fields = {field: _count_items(values.get(field)) for field in declared_types(type(part))}
            parts.append(Part(prefix, name, "typed", fields))
        else:
            parts.append(Part(prefix, name, "sql" if isinstance(part, HasDatabase) else "custom"))
    return parts


def _count_items(value: object) -> int | None:
    return len(value) if isinstance(value, dict | list | set | frozenset | tuple | deque) else None
