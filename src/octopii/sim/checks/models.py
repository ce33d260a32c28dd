"""Models: sequential specifications of state machines, which the linearizability checker compares histories with.

A `Model` is a pure function from state and request to state and result. The built-in models are for the state machines
in `octopii.machines`. They are deliberately a second, different implementation, so that a bug in a state machine is not
repeated in its model. `StateMachineModel` uses any deterministic state machine as its own model, if there is no second
implementation.

Models do not include replicated time. Times in results are not compared, and data that compaction drops by age (tasks
after a day, services after an hour) is expected to exist. Histories must be shorter than that.
"""

# ruff: noqa: D102  (the methods are documented in Model)

from collections.abc import Collection, Hashable, Sequence
from typing import Any, Protocol, Self

import msgspec

from octopii.errors import CommandError
from octopii.machines.parsing import MAX_NUMBER_LENGTH
from octopii.machines.registry import MAX_METADATA
from octopii.machines.task_queue import ATTEMPTS, MAX_ATTEMPTS, MAX_ID, MAX_LEASE_SECONDS, MAX_PRIORITY
from octopii.sim.checks.history import Operation, Query
from octopii.sim.checks.search_hints import Access, CounterHints, RegisterHints, SearchHints


class Rejected:
    """The expected result of a request that the state machine rejects with `CommandError`."""

    def __repr__(self) -> str:
        return "rejected"


REJECTED = Rejected()


class Impossible:
    """The expected result of a request that cannot have been applied here, as later results show."""

    def __repr__(self) -> str:
        return "impossible"


IMPOSSIBLE = Impossible()


class Model(Protocol):
    """A sequential specification. Subclasses must define `initial` and `apply`; all other methods have defaults."""

    step_cost: int = 1
    """How many times longer `apply` takes than in a simple model. The search for an order takes fewer steps then."""

    def partition_key(self, request: Any) -> Hashable:
        """Return the part of the state that the request uses, such as its key. Different parts must be independent.

        By default there is only one part. Smaller parts are checked faster, by orders of magnitude.
        """
        return None

    def for_history(self, operations: Sequence[Operation]) -> "Model":
        """Return a model for exactly these operations, all of one part. By default this is the model itself.

        A model that knows the results can return `IMPOSSIBLE` early, if an operation with an unknown outcome would lead
        to a state that a later result contradicts. It can also omit from its states what no result shows. The verdict
        must stay the same.
        """
        return self

    def simplify(self, request: Any) -> Any:
        """Return a simpler request that no result can distinguish from this one. By default this is the request itself.

        It is called on the model that `for_history` returned, which knows the results.
        """
        return request

    def search_hints(self, completed: Sequence[Operation], unknown: Sequence[Operation]) -> SearchHints | None:
        """Return hints that let the search skip useless orders, or None.

        `completed` is sorted by return. `unknown` contains the operations with an unknown outcome, sorted by
        invocation.
        """
        return None

    def lenient(self) -> "Model | None":
        """Return a faster model that accepts every history which this one accepts, or None.

        If a history takes long, a violation found with the lenient model is sufficient.
        """
        return None

    def initial(self) -> Hashable:
        """Return the state of a part before the first request."""
        ...

    def apply(self, state: Any, request: Any) -> tuple[Hashable, Any]:
        """Return the new state and the result, which is `REJECTED` for a `CommandError`. Do not modify `state`.

        Requests and states must be hashable.
        """
        ...

    def changes_nothing(self, request: Any, result: Any) -> bool:
        """Whether a request with this result leaves every state unchanged. `result` is None if it is unknown.

        False is always correct, but True makes the search much faster. By default only a `Query` changes nothing.
        """
        return isinstance(request, Query)

    def accepts(self, expected: Any, result: Any) -> bool:
        """Compare the result from `apply` with the one that a client received. By default they must be equal."""
        if expected is REJECTED:
            return isinstance(result, CommandError)
        return bool(expected == result)


class _TextModel(Model):
    """Requests that begin with a verb. Some verbs only read, and rejected requests change nothing."""

    readers: tuple[bytes, ...] = ()

    def changes_nothing(self, request: bytes, result: Any) -> bool:
        return isinstance(request, Query) or isinstance(result, CommandError) or request.startswith(self.readers)


class _ValueModel(_TextModel):
    """A single value that is read and written. All values that no result shows are treated as one."""

    def __init__(self, shown: Collection[bytes] = (), unseen: bytes | None = None) -> None:
        self._shown = shown
        self._unseen = unseen

    def for_history(self, operations: Sequence[Operation]) -> Self:
        shown = {one.result for one in operations if isinstance(one.result, bytes)}
        shown.update(value for one in operations for value in self.compared(one.request))
        unseen = b"unseen"
        while unseen in shown:
            unseen += b"."
        return type(self)(shown, unseen)

    def compared(self, request: bytes) -> Sequence[bytes]:
        """Return the values that a request compares with the current one."""
        return ()

    def access(self, request: bytes, result: Any) -> Access:
        """Return how a request accesses the value. `result` is None if it is unknown."""
        raise NotImplementedError

    def search_hints(self, completed: Sequence[Operation], unknown: Sequence[Operation]) -> SearchHints | None:
        accesses = [self.access(self.simplify(one.request), one.result) for one in completed]
        return RegisterHints(completed, accesses, [self.access(self.simplify(one.request), None) for one in unknown])

    def _replace_unseen(self, value: bytes) -> bytes:
        return value if self._unseen is None or value in self._shown else self._unseen


class RegisterModel(_ValueModel):
    """The model of a single value, which is empty at first.

    `READ` returns the value. `WRITE <value>` returns OK, and `CAS <old> <new>` returns OK or FAILED.
    """

    readers: tuple[bytes, ...] = (b"READ",)

    def initial(self) -> bytes:
        return b""

    def apply(self, state: bytes, request: bytes) -> tuple[bytes, Any]:
        verb, _, rest = request.partition(b" ")
        if verb == b"READ":
            return state, state
        if verb == b"WRITE":
            return rest, b"OK"
        old, blank, new = rest.partition(b" ")
        if verb == b"CAS" and blank:
            return (new, b"OK") if state == old else (state, b"FAILED")
        return state, REJECTED

    def simplify(self, request: bytes) -> bytes:
        verb, _, rest = request.partition(b" ")
        return b"WRITE " + self._replace_unseen(rest) if verb == b"WRITE" else request

    def compared(self, request: bytes) -> Sequence[bytes]:
        verb, _, rest = request.partition(b" ")
        return rest.partition(b" ")[::2] if verb == b"CAS" else ()

    def search_hints(self, completed: Sequence[Operation], unknown: Sequence[Operation]) -> SearchHints | None:
        if any(one.request.startswith(b"CAS") for one in (*completed, *unknown)):
            return None  # CAS reads and writes, so the rules for plain reads and writes do not apply
        return super().search_hints(completed, unknown)

    def access(self, request: bytes, result: Any) -> Access:
        verb, _, rest = request.partition(b" ")
        if verb == b"WRITE":
            return Access(writes=(rest,), is_blind=True)
        return Access(reads=(result,) if verb == b"READ" and isinstance(result, bytes) else None)


class KvModel(_ValueModel):
    """The model of `KvStateMachine`, with a part for each key. The state is the key's value, or None."""

    readers: tuple[bytes, ...] = (b"GET ",)

    def partition_key(self, request: bytes) -> Hashable:
        parts = request.split(b" ", 2)
        return parts[1] if len(parts) > 1 else b""

    def initial(self) -> Hashable:
        return None

    def apply(self, state: bytes | None, request: bytes) -> tuple[Hashable, Any]:
        match request.split(b" ", 2):
            case [b"SET", key, value] if key:
                return value, b"OK"
            case [b"GET", key] if key:
                return state, b"NOT_FOUND" if state is None else state
            case [b"DELETE", key] if key:
                return None, b"NOT_FOUND" if state is None else b"OK"
        return state, REJECTED

    def simplify(self, request: bytes) -> bytes:
        match request.split(b" ", 2):
            case [b"SET", key, value] if not isinstance(request, Query):
                return b"SET %b %b" % (key, self._replace_unseen(value))
        return request

    def search_hints(self, completed: Sequence[Operation], unknown: Sequence[Operation]) -> SearchHints | None:
        if any(one.request.endswith(b" NOT_FOUND") for one in (*completed, *unknown)):
            return None  # a GET of this value looks like a missing key
        return super().search_hints(completed, unknown)

    def access(self, request: bytes, result: Any) -> Access:
        if isinstance(result, CommandError):
            return Access()
        match request.split(b" ", 2):
            case [b"SET", _, value] if not isinstance(request, Query):
                return Access(writes=(value,), is_blind=True)
            case [b"DELETE", _] if result != b"NOT_FOUND" and not isinstance(request, Query):
                return Access(writes=(None,), is_blind=self.lenient() is None)
            case [b"GET" | b"DELETE", _] if isinstance(result, bytes):
                return Access(reads=(None if result == b"NOT_FOUND" else result,))
        return Access()

    def lenient(self) -> "KvModel | None":
        return _LenientKvModel()


class _LenientKvModel(KvModel):
    """Accepts OK for a `DELETE` of a missing key. It is then a blind write, which the search can reorder freely."""

    def accepts(self, expected: Any, result: Any) -> bool:
        return super().accepts(expected, result) or (expected == b"NOT_FOUND" and result == b"OK")

    def lenient(self) -> None:
        return None


class CounterModel(_TextModel):
    """The model of `CounterStateMachine`, with a part for each counter. The state is the counter's value."""

    readers: tuple[bytes, ...] = (b"GET ",)

    def partition_key(self, request: bytes) -> Hashable:
        parts = request.split(None, 2)
        return parts[1] if len(parts) > 1 else b""

    def initial(self) -> Hashable:
        return 0

    def apply(self, state: int, request: bytes) -> tuple[Hashable, Any]:
        match request.split():
            case [b"GET", _]:
                return state, b"%d" % state
            case [b"INC", _]:
                return self._add(state, 1)
            case [b"INC", _, delta] if _is_number(delta):
                return self._add(state, int(delta))
        return state, REJECTED

    def search_hints(self, completed: Sequence[Operation], unknown: Sequence[Operation]) -> SearchHints | None:
        deltas = [_delta(one.request) for one in completed]
        if min(deltas, default=0) < 0 or any(_delta(one.request) < 0 for one in unknown):
            return None
        return CounterHints(
            [
                (int(one.result) - delta, index)
                for index, (one, delta) in enumerate(zip(completed, deltas))
                if isinstance(one.result, bytes) and _is_number(one.result)
            ]
        )

    def _add(self, state: int, delta: int) -> tuple[Hashable, Any]:
        value = state + delta
        if any(number.bit_length() > 63 and number != -(1 << 63) for number in (delta, value)):
            return state, REJECTED
        return value, b"%d" % value


def _delta(request: bytes) -> int:
    """Return the amount that a request adds to a counter."""
    match request.split():
        case [b"INC", _] if not isinstance(request, Query):
            return 1
        case [b"INC", _, delta] if _is_number(delta) and not isinstance(request, Query):
            return int(delta)
    return 0


class RegistryModel(_TextModel):
    """The model of `RegistryStateMachine`. Each service is a part, with the state (address, port, metadata) or None."""

    readers: tuple[bytes, ...] = (b"LOOKUP ", b"DESCRIBE ")

    def partition_key(self, request: bytes) -> Hashable:
        parts = request.split(None, 2)
        return parts[1] if len(parts) > 1 else b""

    def initial(self) -> Hashable:
        return None

    def apply(self, state: tuple[str, str, str] | None, request: bytes) -> tuple[Hashable, Any]:
        try:
            words = [word.decode() for word in request.split()]
        except UnicodeDecodeError:
            return state, REJECTED
        match words:
            case ["REGISTER", _, address, port, *pairs] if _is_whole(port, 0, 65_535) and _are_pairs(pairs):
                return (address, str(int(port)), _canonical(dict(pair.split("=", 1) for pair in pairs))), b"REGISTERED"
            case ["HEARTBEAT", _]:
                return state, b"NOT_REGISTERED" if state is None else b"OK"
            case ["DEREGISTER", _]:
                return None, b"NOT_REGISTERED" if state is None else b"OK"
            case ["LOOKUP", _]:
                return state, b"NOT_FOUND" if state is None else f"{state[0]}:{state[1]}".encode()
            case ["DESCRIBE", name]:
                return state, b"NOT_FOUND" if state is None else (name, *state)
        return state, REJECTED

    def accepts(self, expected: Any, result: Any) -> bool:
        if not isinstance(expected, tuple):
            return super().accepts(expected, result)
        found = _decode_json(result)
        described = (found.get("name"), found.get("address"), str(found.get("port")), _canonical(found.get("metadata")))
        return described == expected


class QueuedTask(msgspec.Struct, frozen=True, gc=False):
    """A task in the model of a queue."""

    payload: str
    priority: int
    max_attempts: int
    status: str = "Pending"
    worker: str | None = None
    attempts: int = 0


class QueueState(msgspec.Struct, frozen=True):
    """The state of a queue: tasks by id, and a sorted list of (-priority, id) of the pending ones.

    Each change updates the hash, which is the sum of the tasks' hashes. So the hash of a large queue costs nothing.
    """

    tasks: dict[int, QueuedTask]
    pending: tuple[tuple[int, int], ...]
    digest: int

    def __hash__(self) -> int:
        return hash((self.digest, self.pending))

    def changed(self, task_id: int, task: QueuedTask) -> "QueueState":
        """Return the state with one task added or replaced."""
        digest = self.digest + hash((task_id, task))
        pending, place = self.pending, (-task.priority, task_id)
        before = self.tasks.get(task_id)
        if before is not None:
            digest -= hash((task_id, before))
            if before.status == "Pending":
                pending = tuple(other for other in pending if other != place)
        if task.status == "Pending":
            pending = tuple(sorted((*pending, place)))
        return QueueState({**self.tasks, task_id: task}, pending, digest)


class QueueModel(_TextModel):
    """The model of `TaskQueueStateMachine` with its default settings, as a single part. Leases never expire.

    The task of a SUBMIT or CLAIM with an unknown outcome is only visible in later results. So the model looks ahead: a
    task that occurs in a result gets the payload and the worker from there. Everything else is omitted from the states.
    """

    readers: tuple[bytes, ...] = (b"STATUS\t", b"DESCRIBE\t")

    _ARGUMENTS = {
        b"SUBMIT": (1, 3), b"CLAIM": (1, 2), b"START": (1, 2), b"EXTEND": (1, 3), b"COMPLETE": (1, 2), b"FAIL": (1, 2),
        b"RELEASE": (1, 2), b"STATUS": (1, 1), b"DESCRIBE": (1, 1),
    }  # fmt: skip

    def __init__(self, operations: Sequence[Operation] | None = None) -> None:
        self._shown = None if operations is None else _ShownTasks(operations)

    def for_history(self, operations: Sequence[Operation]) -> "QueueModel":
        return QueueModel(operations)

    def initial(self) -> QueueState:
        return QueueState({}, (), 0)

    def apply(self, state: QueueState, request: bytes) -> tuple[QueueState, Any]:
        verb, *rest = request.split(b"\t")
        minimum, maximum = self._ARGUMENTS.get(verb, (1, 0))
        if not minimum <= len(rest) <= maximum or not _is_text(request):
            return state, REJECTED
        words = [word.decode() for word in rest]
        if verb == b"SUBMIT":
            return self._submit(state, *words)
        if verb == b"CLAIM":
            return self._claim(state, *words)
        if not _is_whole(words[0], 1, MAX_ID) or int(words[0]) not in state.tasks:
            return state, REJECTED
        task_id = int(words[0])
        if verb in (b"STATUS", b"DESCRIBE"):
            return state, (verb, task_id, state.tasks[task_id])
        after, result = self._step(verb, state.tasks[task_id], *words[1:])
        return (state, REJECTED) if after is None else (state.changed(task_id, after), result)

    def _submit(
        self, state: QueueState, payload: str, priority: str = "0", attempts: str = ""
    ) -> tuple[QueueState, Any]:
        attempts = attempts or str(ATTEMPTS)
        if not _is_whole(priority, -MAX_PRIORITY, MAX_PRIORITY) or not _is_whole(attempts, 1, MAX_ATTEMPTS):
            return state, REJECTED
        task_id = len(state.tasks) + 1
        if self._shown is not None:
            shown = self._shown.payloads.get(task_id, ())
            if shown and payload not in shown:
                return state, IMPOSSIBLE
            payload = payload if shown else ""
        return state.changed(task_id, QueuedTask(payload, int(priority), int(attempts))), b"%d" % task_id

    def _claim(self, state: QueueState, worker: str, lease: str = "") -> tuple[QueueState, Any]:
        if not worker or not _is_lease(lease) or not state.pending:
            return state, REJECTED
        task_id = state.pending[0][1]
        if self._shown is not None and not self._shown.may_be_claimed_by(task_id, worker):
            return state, IMPOSSIBLE
        task = state.tasks[task_id]
        task = msgspec.structs.replace(task, status="Assigned", worker=worker, attempts=task.attempts + 1)
        return state.changed(task_id, task), (b"CLAIM", task_id, task)

    def _step(self, verb: bytes, task: QueuedTask, worker: str = "", lease: str = "") -> tuple[QueuedTask | None, Any]:
        is_claimed = task.status in ("Assigned", "Running")
        is_repeated = verb == b"COMPLETE" and task.status == "Completed"
        if not (is_claimed or is_repeated) or (verb == b"START" and task.status != "Assigned"):
            return None, REJECTED
        if (worker and worker != task.worker) or (verb == b"EXTEND" and not _is_lease(lease)):
            return None, REJECTED
        if verb == b"START":
            return msgspec.structs.replace(task, status="Running"), b"OK"
        if verb == b"COMPLETE":
            return msgspec.structs.replace(task, status="Completed"), b"OK"
        if verb == b"RELEASE":
            return msgspec.structs.replace(task, status="Pending", worker=None, attempts=task.attempts - 1), b"OK"
        if verb == b"FAIL" and task.attempts < task.max_attempts:
            return msgspec.structs.replace(task, status="Pending", worker=None), b"RETRY"
        if verb == b"FAIL":
            return msgspec.structs.replace(task, status="Failed"), b"FAILED"
        return task, b"OK"

    def accepts(self, expected: Any, result: Any) -> bool:
        if not isinstance(expected, tuple):
            return super().accepts(expected, result)
        verb, task_id, task = expected
        wanted = {"id": task_id, "payload": task.payload, "status": task.status, "assigned_to": task.worker}
        if verb == b"DESCRIBE":
            wanted |= {"priority": task.priority, "attempts": task.attempts, "max_attempts": task.max_attempts}
        found = _decode_json(result)
        return all(name in found and found[name] == value for name, value in wanted.items())


class _ShownTasks:
    """What results show of the tasks: payloads and workers by id, and the tasks that may have been requeued."""

    def __init__(self, operations: Sequence[Operation]) -> None:
        self.payloads: dict[int, set[str]] = {}
        self._workers: dict[int, set[str]] = {}
        self._requeued: set[int] = set()
        for one in operations:
            verb, *rest = one.request.split(b"\t")
            if verb in (b"RELEASE", b"FAIL") and rest and _is_number(rest[0]):
                self._requeued.add(int(rest[0]))
            if one.returned is None or not isinstance(one.result, bytes):
                continue
            if verb == b"SUBMIT" and _is_number(one.result) and rest and _is_text(rest[0]):
                self.payloads.setdefault(int(one.result), set()).add(rest[0].decode())
            elif verb in (b"CLAIM", b"STATUS", b"DESCRIBE"):
                self._add(_decode_json(one.result))

    def _add(self, task: dict[str, Any]) -> None:
        task_id, payload, worker = task.get("id"), task.get("payload"), task.get("assigned_to")
        if isinstance(task_id, int) and isinstance(payload, str):
            self.payloads.setdefault(task_id, set()).add(payload)
            if isinstance(worker, str):
                self._workers.setdefault(task_id, set()).add(worker)

    def may_be_claimed_by(self, task_id: int, worker: str) -> bool:
        """Whether a worker may have claimed a task: no result shows another one, or the task may have been requeued."""
        shown = self._workers.get(task_id, ())
        return not shown or worker in shown or task_id in self._requeued


def _is_number(digits: bytes) -> bool:
    unsigned = digits[1:] if digits[:1] in (b"+", b"-") else digits
    return unsigned.isdigit() and len(digits) <= MAX_NUMBER_LENGTH


def _is_whole(digits: str, minimum: int, maximum: int) -> bool:
    return digits.isascii() and _is_number(digits.encode()) and minimum <= int(digits) <= maximum


def _is_lease(seconds: str) -> bool:
    return not seconds or _is_whole(seconds, 1, MAX_LEASE_SECONDS)


def _are_pairs(pairs: list[str]) -> bool:
    keys = [pair.partition("=")[0] for pair in pairs if "=" in pair]
    return all(keys) and len(set(keys)) == len(pairs) <= MAX_METADATA


def _canonical(metadata: object) -> str:
    return repr(sorted(metadata.items())) if isinstance(metadata, dict) else ""


def _is_text(part: bytes) -> bool:
    try:
        part.decode()
    except UnicodeDecodeError:
        return False
    return True


def _decode_json(result: object) -> dict[str, Any]:
    """Decode a result that should be a JSON object. Returns an empty dict if it is not."""
    try:
        found = msgspec.json.decode(result) if isinstance(result, bytes) else {}
    except msgspec.DecodeError:
        found = {}
    return found if isinstance(found, dict) else {}
