"""Models that consist of other models, for composite state machines, or of a state machine itself."""

# ruff: noqa: D102  (the methods are documented in Model)

import functools
from collections.abc import Callable, Hashable, Mapping, Sequence
from typing import Any

import msgspec

from octopii.errors import CommandError
from octopii.sim.checks.history import Operation, Query
from octopii.sim.checks.models import IMPOSSIBLE, REJECTED, Model
from octopii.sim.checks.search_hints import SearchHints
from octopii.state_machine import SnapshotChunks, StateMachine, create_state_machine, restore_snapshot

MAX_CACHED_STEPS = 10_000
"""Maximum number of commands whose effect on a state is cached."""


class CompositeModel(Model):
    """The model of `CompositeStateMachine`, with a model for each part."""

    def __init__(self, models: Mapping[str, Model]) -> None:
        self._models = {name.encode(): model for name, model in models.items()}

    def partition_key(self, request: bytes) -> Hashable:
        name, _, rest = request.partition(b":")
        model = self._models.get(name)
        return (name, None if model is None else model.partition_key(rest))

    def for_history(self, operations: Sequence[Operation]) -> "CompositeModel":
        name = operations[0].request.partition(b":")[0]
        if name not in self._models:
            return self
        inner = [msgspec.structs.replace(one, request=_inner(one.request)) for one in operations]
        return CompositeModel({name.decode(): self._models[name].for_history(inner)})

    def simplify(self, request: bytes) -> bytes:
        name, colon, _ = request.partition(b":")
        model = self._models.get(name)
        if model is None or isinstance(request, Query):
            return request
        return name + colon + bytes(model.simplify(_inner(request)))

    def search_hints(self, completed: Sequence[Operation], unknown: Sequence[Operation]) -> SearchHints | None:
        model = self._models.get((*completed, *unknown)[0].request.partition(b":")[0])
        if model is None:
            return None
        inner = [
            [msgspec.structs.replace(one, request=_inner(one.request)) for one in some] for some in (completed, unknown)
        ]
        hints = model.search_hints(*inner)
        return None if hints is None else _InnerHints(hints, model.initial())

    def lenient(self) -> "CompositeModel | None":
        lenient = {name: model.lenient() for name, model in self._models.items()}
        if not any(lenient.values()):
            return None
        return CompositeModel({name.decode(): lenient[name] or model for name, model in self._models.items()})

    def initial(self) -> Hashable:
        return None

    def apply(self, state: Any, request: bytes) -> tuple[Hashable, Any]:
        name, colon, _ = request.partition(b":")
        model = self._models.get(name)
        if model is None or not colon:
            return state, REJECTED
        after, expected = model.apply(model.initial() if state is None else state[0], _inner(request))
        return (after,), expected if expected is IMPOSSIBLE else _Expected(model, expected)

    def changes_nothing(self, request: bytes, result: Any) -> bool:
        model = self._models.get(request.partition(b":")[0])
        return model is None or model.changes_nothing(_inner(request), result)

    def accepts(self, expected: Any, result: Any) -> bool:
        if isinstance(expected, _Expected):
            return expected.model.accepts(expected.result, result)
        return super().accepts(expected, result)


class _InnerHints:
    """The hints for one part of a composite model, whose states are wrapped in a tuple."""

    def __init__(self, hints: SearchHints, initial: Hashable) -> None:
        self._hints = hints
        self._initial = (initial,)

    def is_dead_end(self, base: int, mask: int, used: int, before: Any, after: Any) -> bool:
        before, after = before or self._initial, after or self._initial
        return self._hints.is_dead_end(base, mask, used, before[0], after[0])

    def is_safe_next(self, base: int, mask: int, used: int, state: Any, index: int) -> bool:
        return self._hints.is_safe_next(base, mask, used, (state or self._initial)[0], index)


def _inner(request: bytes) -> bytes:
    rest = request.partition(b":")[2]
    return Query(rest) if isinstance(request, Query) else rest


class _Expected(msgspec.Struct, frozen=True, gc=False):
    """An expected result, and the model that can compare it."""

    model: Model
    result: Any


class StateMachineModel(Model):
    """Any deterministic state machine as its own model: the cluster must return what a single instance returns.

    A state is a snapshot. Queries are passed as `Query`. `partition_key` names the part of the state that a request
    uses (see `Model.partition_key`). This model finds errors of replication, not errors of the state machine itself. A
    state machine whose results contain times needs a model of its own.
    """

    step_cost = 50  # each step restores a snapshot and takes another

    def __init__(
        self, factory: Callable[[], StateMachine], partition_key: Callable[[bytes], Hashable] | None = None
    ) -> None:
        self._factory = factory
        self._partition_key = partition_key
        self._initial = _snapshot(create_state_machine(factory))
        # The search reaches the same states many times. `typed`, because a `Query` equals the same plain bytes.
        self._apply = functools.lru_cache(MAX_CACHED_STEPS, typed=True)(self._run)

    def partition_key(self, request: bytes) -> Hashable:
        return None if self._partition_key is None else self._partition_key(request)

    def initial(self) -> bytes:
        return self._initial

    def apply(self, state: bytes, request: bytes) -> tuple[Hashable, Any]:
        return self._apply(state, request)

    def _run(self, state: bytes, request: bytes) -> tuple[Hashable, Any]:
        state_machine = create_state_machine(self._factory)
        restore_snapshot(state_machine, version=state_machine.snapshot_version, data=memoryview(state))
        try:
            if isinstance(request, Query):
                return state, state_machine.query(request)
            result = state_machine.apply(request)
        except CommandError:
            return state, REJECTED
        return _snapshot(state_machine), result


def _snapshot(state_machine: StateMachine) -> bytes:
    return bytes(SnapshotChunks(state_machine.snapshot()))
