"""Tells a field that `__post_init__` derives from one whose value a command has written.

Only the state before the command and its writes decide, so a restored replica decides like a live one.
"""

import dataclasses
from copy import deepcopy
from functools import cached_property
from typing import Any

from octopii.typed.encoding.changes import is_replaced
from octopii.typed.tracking.nodes import MISSING, Step, Tracker, find_node


class DerivedFields:
    """Answers for one commit."""

    def __init__(self, tracker: Tracker) -> None:
        self._tracker = tracker

    def may_recompute(self, record: Any, name: str, new: Any) -> bool:
        """Whether `__post_init__` may give a field of a changed record the value `new`.

        The command must have left the field alone. And its value must be its default, or the one that
        `__post_init__` derives from the record as it was.
        """
        node: Any = find_node(record)
        if node is None or node._tracker is not self._tracker or node._change is None:
            return False
        steps = self._steps.get(id(node), [])
        if any(step[1] == name for step in steps):
            return False
        twin, value = self._earlier(record), getattr(record, name)
        if is_replaced(getattr(twin, name, MISSING), value):
            return False
        fields = dataclasses.fields(record) if dataclasses.is_dataclass(record) else ()
        defaults = [field.default for field in fields if field.name == name]
        if defaults and defaults[0] is not dataclasses.MISSING and not is_replaced(defaults[0], value):
            return True
        try:
            node._layout.put(twin, name, deepcopy(new))
            twin.__post_init__()
        except Exception:  # noqa: BLE001  (user code)
            return False
        return not is_replaced(value, getattr(twin, name))

    @cached_property
    def _steps(self) -> dict[int, list[Step]]:
        """The steps of the journal by the `id` of their node, the latest first."""
        steps: dict[int, list[Step]] = {}
        for step in reversed(self._tracker.journal):
            steps.setdefault(id(getattr(step[0], "__self__", None)), []).append(step)
        return steps

    def _earlier(self, value: Any) -> Any:
        """Return a plain copy of a value as it was before the command."""
        node: Any = find_node(value)
        if node is None:
            return value
        return node._rebuild(node._copy_before(self._steps.get(id(node), [])), self._earlier)
