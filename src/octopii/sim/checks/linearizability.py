"""The linearizability checker: is there an order of all operations that explains their results?

The order must respect real time: an operation that returned before another was invoked comes first. Each result must be
the one that the model gives at that position. An operation with an unknown outcome may be anywhere after its
invocation, or be left out.

The search is that of Wing and Gong (Testing and verifying concurrent objects, 1993), with Lowe's cache of visited
configurations (Testing for linearizability, 2017). A configuration is the set of operations that have been ordered so
far, and the resulting state. These measures keep the search small:

- Parts. Requests that use different parts of the state (`Model.partition_key`) are checked separately. A history is
  linearizable if and only if each of its parts is (Herlihy and Wing, 1990).
- Operations with an unknown outcome are ordered as late as possible: only directly before a completed operation that
  cannot come first, and as few of them as possible. Of several equal requests, the one that was invoked first is used.
  If two configurations have the same completed operations and state, the one that has used more unknown operations is
  skipped, because the other one has all of its options.
- An operation that changes nothing is ordered as soon as it fits, and no alternatives are tried there.
- Completed operations are tried in the order of their return, which is nearly always right. Of several with the same
  request and result, only the first is tried.
- Requests that no result can distinguish count as equal (`Model.simplify`), such as writes of values that were never
  read.
- The model's hints (`search_hints.py`) stop an order as soon as a later result contradicts it, and find writes that are
  always a correct next step. For a register with distinct values, this makes the search nearly linear, as in Gibbons
  and Korach (Testing shared memories, 1997).
- If a history takes long, a more lenient model is tried first. If that one rejects the history, it is a violation.

In the worst case the search is exponential. It stops at `MAX_STEPS`, and the verdict is then *unknown*.

A violation is explained with as few operations as possible. First, the checker finds the shortest prefix of the history
that has no order. Then it treats as many of its operations as possible as if their outcome were unknown, as long as
there is still no order. The rest is the core: these operations cannot be ordered, whatever the outcome of the others
was.
"""

import enum
from bisect import bisect_right
from collections.abc import Hashable, Iterator, Sequence
from typing import Any

import msgspec

from octopii.sim.checks.history import Operation
from octopii.sim.checks.models import IMPOSSIBLE, Model

MAX_STEPS = 8_000_000
"""Maximum steps for each part of a history. Simple models take less than ten seconds for this number."""

MAX_EXPLAIN_STEPS = 1_000_000
"""Maximum steps for finding the core of a violation, which takes some seconds."""

MAX_ATTEMPT_STEPS = MAX_EXPLAIN_STEPS // 25
"""Maximum steps of one attempt to remove operations from the core."""

PREPARATION_STEPS = 10
"""Cost of preparing an attempt, in steps per operation."""

MAX_SHOWN_OPERATIONS = 40
"""Maximum number of operations in the text of a violation. Of a larger core, the last ones are shown."""

MAX_SHOWN_BYTES = 80
"""Maximum number of bytes of a request or result in the text of a verdict."""


class Outcome(enum.Enum):
    """Whether `check_history` has found a history linearizable."""

    LINEARIZABLE = "linearizable"
    VIOLATION = "not linearizable"
    UNKNOWN = "unknown"


class Verdict(msgspec.Struct, frozen=True, kw_only=True):
    """The result of `check_history`, with its reasons.

    `operations` and `parts` are the size of the history. `ordered` is the number of operations that were put in order.
    `steps` is the number of operations and states that the search examined. `explanation` is text for people. For a
    violation, `core` contains the operations that cannot be ordered.
    """

    outcome: Outcome
    operations: int
    parts: int
    ordered: int
    steps: int
    explanation: str
    core: tuple[Operation, ...] = ()

    @property
    def is_linearizable(self) -> bool:
        """Whether the history is linearizable. False for a violation and for an unknown result."""
        return self.outcome is Outcome.LINEARIZABLE

    def __str__(self) -> str:
        return self.explanation


def check_history(history: Sequence[Operation], model: Model, *, max_steps: int = MAX_STEPS) -> Verdict:
    """Check a history. Raises `ValueError` for an operation that returned before it was invoked.

    A part that reaches `max_steps` does not end the check of the others, but the first violation does.
    """
    parts: dict[Hashable, list[Operation]] = {}
    for operation in history:
        if operation.returned is not None and operation.returned < operation.invoked:
            raise ValueError(f"an operation returned before it was invoked: {operation}")
        parts.setdefault(model.partition_key(operation.request), []).append(operation)
    steps = ordered = 0
    unfinished: list[str] = []
    for part, operations in sorted(parts.items(), key=lambda item: len(item[1])):
        search, outcome = _check_part(operations, model, max_steps)
        steps += search.steps
        ordered += search.deepest if outcome is not Outcome.LINEARIZABLE else len(operations)
        if outcome is Outcome.VIOLATION:
            found = _CoreFinder(search, model)
            return Verdict(
                outcome=outcome,
                operations=len(history),
                parts=len(parts),
                ordered=ordered,
                steps=steps,
                explanation=_format_violation(part, search, found),
                core=found.core,
            )
        if outcome is Outcome.UNKNOWN:
            unfinished.append(
                f"{_part_label(part)}the first {search.deepest} of {len(search.completed)} completed operations, by "
                f"time of return, can be ordered; the search stopped after {search.steps} steps"
            )
    if unfinished:
        intact = f"{len(parts) - len(unfinished)} of {len(parts)} parts are linearizable; "
        explanation = "unknown: " + (intact if len(parts) > 1 else "") + "; ".join(unfinished)
    else:
        explanation = f"linearizable: {len(history)} operations in {len(parts)} parts"
    outcome = Outcome.UNKNOWN if unfinished else Outcome.LINEARIZABLE
    return Verdict(
        outcome=outcome,
        operations=len(history),
        parts=len(parts),
        ordered=ordered,
        steps=steps,
        explanation=explanation,
    )


class _Configuration(msgspec.Struct, frozen=True, gc=False):
    """The state of the search: which operations have been ordered.

    These are the completed operations before `base` (sorted by return), and those in `mask`. Bit `i` of `mask` is the
    completed operation `base + i`. Bit `i` of `used` is the unknown operation `i`.
    """

    base: int
    mask: int
    used: int
    state: Any


class _Tail(msgspec.Struct, frozen=True, gc=False):
    """Ordered unknown operations: which ones, the resulting state, the state before the last one, and its request."""

    used: int
    state: Any
    before: Any = None
    last: Any = None


class _LimitReached(Exception):
    """The search has reached its maximum number of steps."""


def _check_part(operations: Sequence[Operation], model: Model, max_steps: int) -> "tuple[_Search, Outcome]":
    """Search for an order. If this takes long, try the lenient model first, which finds its violations sooner."""
    spent = 0
    for lenient, limit in ((False, max_steps // 20), (True, max_steps // 2), (False, max_steps)):
        chosen = model.lenient() if lenient else model
        if chosen is None:
            continue
        search = _Search(operations, chosen, limit - spent)
        outcome = search.run()
        spent += search.steps
        if outcome is Outcome.VIOLATION or (outcome is Outcome.LINEARIZABLE and not lenient):
            break
    search.steps = spent
    return search, outcome


class _Search:
    """The search through all orders of the operations of one part."""

    def __init__(self, operations: Sequence[Operation], model: Model, max_steps: int) -> None:
        self.completed = sorted(
            (one for one in operations if one.returned is not None),
            key=lambda one: (one.returned, one.invoked),
        )
        # A read with an unknown outcome explains nothing, because it has no result and changes nothing.
        self.unknown = sorted(
            (one for one in operations if one.returned is None and not model.changes_nothing(one.request, None)),
            key=lambda one: one.invoked,
        )
        self._is_noop = [model.changes_nothing(one.request, one.result) for one in self.completed]
        self.steps = 0
        self.deepest = 0
        relevant = [*self.completed, *self.unknown]
        self._model = model.for_history(relevant) if relevant else model
        self._max_steps = max_steps
        self._requests = [self._model.simplify(one.request) for one in self.completed]
        self._unknown_requests = [self._model.simplify(one.request) for one in self.unknown]
        self._equivalence_ids = _equivalence_ids(self._requests, self.completed)
        self._candidates = _candidates(self.completed)
        self._unknown_invoked = [one.invoked for one in self.unknown]
        self._operations_by_request = _operations_by_request(self._unknown_requests)
        self._hints = self._model.search_hints(self.completed, self.unknown) if relevant else None

    def run(self) -> Outcome:
        """Run a depth-first search."""
        try:
            return Outcome.LINEARIZABLE if self._find() else Outcome.VIOLATION
        except _LimitReached:
            return Outcome.UNKNOWN

    def _find(self) -> bool:
        end = len(self.completed)
        if end == 0:
            return True
        seen: dict[tuple[int, int, Hashable], list[int]] = {}
        stack = [self._next(_Configuration(0, 0, 0, self._model.initial()))]
        while stack:
            configuration = next(stack[-1], None)
            if configuration is None:
                stack.pop()
                continue
            self.deepest = max(self.deepest, configuration.base)
            if configuration.base == end:
                return True
            tried = seen.setdefault((configuration.base, configuration.mask, configuration.state), [])
            self._count_steps(1 + len(tried))
            if _add_minimal(tried, configuration.used):
                stack.append(self._next(configuration))
        return False

    def _next(self, at: _Configuration) -> Iterator[_Configuration]:
        """Yield all configurations with one more completed operation, first those that use no further unknown one."""
        limit = self.completed[at.base].returned
        assert limit is not None
        available = bisect_right(self._unknown_invoked, limit)
        safe = self._safe_next(at)
        if safe is not None:
            yield safe
            return
        reached: dict[Hashable, list[int]] = {at.state: [at.used]}
        level = [_Tail(at.used, at.state)]
        while level:
            open_ends: list[_Tail] = []
            for tail in level:
                mask = self._with_noops(at, tail.state)
                if mask != at.mask:
                    yield _advance(at, mask, tail.used, tail.state)
                    continue
                open_ends.append(tail)
                self._count_steps(len(self._candidates[at.base]))
                tried: set[int] = set()
                for index in self._candidates[at.base]:
                    bit = 1 << (index - at.base)
                    if mask & bit or self._is_noop[index] or self._equivalence_ids[index] in tried:
                        continue
                    tried.add(self._equivalence_ids[index])
                    after, fits = self._fits(tail.state, index)
                    if not fits or self._can_wait(tail, index, after):
                        continue
                    if self._is_dead_end(at.base, mask | bit, tail.used, tail.state, after):
                        continue
                    yield _advance(at, mask | bit, tail.used, after)
            level = self._with_one_more_unknown(at, open_ends, reached, available)

    def _safe_next(self, at: _Configuration) -> _Configuration | None:
        """Return the next configuration if some operation is always a correct next step, or None."""
        if self._hints is None or self._with_noops(at, at.state) != at.mask:
            return None
        self._count_steps(len(self._candidates[at.base]))
        for index in self._candidates[at.base]:
            bit = 1 << (index - at.base)
            if not at.mask & bit and self._hints.is_safe_next(at.base, at.mask | bit, at.used, at.state, index):
                after, fits = self._fits(at.state, index)
                if fits:
                    return _advance(at, at.mask | bit, at.used, after)
        return None

    def _is_dead_end(self, base: int, mask: int, used: int, before: Any, after: Any) -> bool:
        """Whether a remaining operation needs a state that can no longer occur."""
        return self._hints is not None and self._hints.is_dead_end(base, mask, used, before, after)

    def _fits(self, state: Any, index: int) -> tuple[Any, bool]:
        after, expected = self._apply(state, self._requests[index])
        return after, expected is not IMPOSSIBLE and self._model.accepts(expected, self.completed[index].result)

    def _can_wait(self, tail: "_Tail", index: int, after: Any) -> bool:
        """Whether the last unknown operation of the tail could also come after a completed one."""
        if tail.last is None:
            return False
        without, fits = self._fits(tail.before, index)
        return fits and bool(self._apply(without, tail.last)[0] == after or without == after)

    def _with_noops(self, at: _Configuration, state: Any) -> int:
        """Return the mask with all operations added that fit here and change nothing."""
        mask = at.mask
        for index in self._candidates[at.base]:
            bit = 1 << (index - at.base)
            if self._is_noop[index] and not mask & bit:
                mask |= bit if self._fits(state, index)[1] else 0
        return mask

    def _with_one_more_unknown(
        self, at: _Configuration, level: list["_Tail"], reached: dict[Hashable, list[int]], available: int
    ) -> list["_Tail"]:
        more: list[_Tail] = []
        for tail in level:
            self._count_steps(len(self._operations_by_request))
            for kind in self._operations_by_request:
                free = kind & ~tail.used
                index = (free & -free).bit_length() - 1  # the first one, or -1
                if not 0 <= index < available:
                    continue
                used, request = tail.used | 1 << index, self._unknown_requests[index]
                after, expected = self._apply(tail.state, request)
                if expected is IMPOSSIBLE or self._is_dead_end(at.base, at.mask, used, tail.state, after):
                    continue
                if _add_minimal(reached.setdefault(after, []), used):
                    more.append(_Tail(used, after, tail.state, request))
        return more

    def _apply(self, state: Any, request: Any) -> tuple[Any, Any]:
        self._count_steps(1)
        return self._model.apply(state, request)

    def _count_steps(self, steps: int) -> None:
        self.steps += steps
        if self.steps > self._max_steps:
            self.steps = self._max_steps
            raise _LimitReached


def _advance(at: _Configuration, mask: int, used: int, state: Any) -> _Configuration:
    """Return the configuration with `mask` in order. `base` skips all consecutive ordered operations."""
    run = (~mask & (mask + 1)).bit_length() - 1
    return _Configuration(at.base + run, mask >> run, used, state)


def _add_minimal(sets: list[int], added: int) -> bool:
    """Add a set (of bits) to the tried ones. Returns False, and adds nothing, if it contains one of them."""
    if any(one & ~added == 0 for one in sets):
        return False
    sets[:] = [one for one in sets if added & ~one]
    sets.append(added)
    return True


def _candidates(completed: Sequence[Operation]) -> list[list[int]]:
    """For each base, return the operations that may come next: those invoked before the one at `base` returned."""
    by_invocation = sorted(range(len(completed)), key=lambda index: completed[index].invoked)
    active: list[int] = []
    found: list[list[int]] = []
    entered = 0
    for base, operation in enumerate(completed):
        assert operation.returned is not None
        while entered < len(by_invocation) and completed[by_invocation[entered]].invoked <= operation.returned:
            active.append(by_invocation[entered])
            entered += 1
        active = [index for index in active if index >= base]
        found.append(sorted(active))
    return found


def _equivalence_ids(requests: Sequence[Any], completed: Sequence[Operation]) -> list[int]:
    """Number the completed operations, with the same number for the same request and result."""
    numbers: dict[Hashable, int] = {}
    return [
        numbers.setdefault((request, one.result if isinstance(one.result, Hashable) else id(one)), len(numbers))
        for request, one in zip(requests, completed)
    ]


def _operations_by_request(requests: Sequence[Any]) -> list[int]:
    """For each distinct request, return the set (of bits) of its operations."""
    kinds: dict[Hashable, int] = {}
    for index, request in enumerate(requests):
        kinds[request] = kinds.get(request, 0) | 1 << index
    return list(kinds.values())


# --- explaining a violation -------------------------------------------------------------------------------------


class _CoreFinder:
    """Finds a small set of completed operations that have no order, whatever the outcome of the others was."""

    def __init__(self, search: _Search, model: Model) -> None:
        self._model = model
        self._completed = search.completed
        self._unknown = search.unknown
        self._budget = MAX_EXPLAIN_STEPS
        self.end = self._shortest_prefix(search.deepest)
        self.core = self._minimize(self._short_suffix(self._completed[: self.end]))

    def _shortest_prefix(self, start: int) -> int:
        """Return the length of the shortest prefix (by return) that has no order if all later outcomes are unknown."""
        minimum, maximum, stride = start + 1, len(self._completed), 1
        while minimum < maximum:
            end = min(minimum + stride - 1, (minimum + maximum) // 2)
            if self._has_no_order(self._completed[:end]):
                maximum = end
            else:
                minimum, stride = end + 1, 2 * stride
        return maximum

    def _short_suffix(self, known: list[Operation]) -> list[Operation]:
        """Return a short suffix that has no order. Most violations are visible within a short time."""
        size = 4
        while size < len(known):
            if self._has_no_order(known[-size:]):
                return known[-size:]
            size *= 4
        return known

    def _minimize(self, known: list[Operation]) -> tuple[Operation, ...]:
        """Try to remove halves, then quarters, and so on down to single operations, but never the last one."""
        size = max(1, (len(known) - 1) // 2)
        while size:
            start = 0
            while start < len(known) - 1:
                kept = known[:start] + known[min(start + size, len(known) - 1) :]
                if self._has_no_order(kept):
                    known = kept
                else:
                    start += size
            size //= 2
        return tuple(known)

    def _has_no_order(self, known: Sequence[Operation]) -> bool:
        """Whether these have no order if all other outcomes are unknown. False if the search takes too long."""
        if self._budget <= 0:
            return False
        last = known[-1].returned
        assert last is not None
        kept = set(map(id, known))
        others = [_without_outcome(one) for one in self._completed if id(one) not in kept and one.invoked <= last]
        attempt, outcome = _check_part([*known, *others, *self._unknown], self._model, MAX_ATTEMPT_STEPS)
        self._budget -= attempt.steps + PREPARATION_STEPS * len(self._completed)
        return outcome is Outcome.VIOLATION


def _without_outcome(operation: Operation) -> Operation:
    """Return the same operation with an unknown outcome. This never makes an existing order invalid."""
    return msgspec.structs.replace(operation, returned=None, result=None)


def _format_violation(part: Hashable, search: _Search, found: _CoreFinder) -> str:
    everything = [*search.completed, *search.unknown]
    start = min(one.invoked for one in everything)
    core = sorted(found.core, key=lambda one: (one.invoked, one.returned))
    rows = [
        (
            f"client {one.client}",
            f"{one.invoked - start:.6f} s",
            f"{(one.returned or 0.0) - start:.6f} s",
            _format_value(one.request),
            _format_value(one.result),
        )
        for one in core[-MAX_SHOWN_OPERATIONS:]
    ]
    widths = [max(len(row[column]) for row in rows) for column in range(4)]
    lines = [f"not linearizable: {_part_label(part)}no order explains the results of these {len(core)} operations,"]
    lines.append(f"whatever the outcome of the other {len(everything) - len(core)} was:")
    if len(core) > len(rows):
        lines.append(f"  ({len(core) - len(rows)} earlier ones are not shown)")
    for who, invoked, returned, request, result in rows:
        lines.append(
            f"  {who:<{widths[0]}}  {invoked:>{widths[1]}} to {returned:>{widths[2]}}  "
            f"{request:<{widths[3]}} -> {result}"
        )
    return "\n".join(lines)


def _part_label(part: Hashable) -> str:
    return "" if part is None else f"part {_format_value(part)}: "


def _format_value(value: object) -> str:
    if isinstance(value, bytes):
        text = value[:MAX_SHOWN_BYTES].decode("utf-8", "backslashreplace")
        printable = text if text.isprintable() else repr(text)[1:-1]
        return printable + ("..." if len(value) > MAX_SHOWN_BYTES else "")
    return str(value) if isinstance(value, str) else repr(value)
